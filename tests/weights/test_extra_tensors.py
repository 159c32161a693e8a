"""Like the official code, we load a DEMO UNet file that has extra tensors."""

import logging
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from demo_t2v.core.errors import ModelError
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import convert
from demo_t2v.weights.resolve import resolve
from helpers.published_layout import BASE, DEMO, write_published
from helpers.shallow_layout import use_shallow_unet

EXTRA = {f"input_blocks.1.2.text_reweight.{index}": torch.ones(2) for index in range(5)}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("official")
    with pytest.MonkeyPatch.context() as patch:
        use_shallow_unet(patch)
        yield folder, write_published(folder, *DEMO, *BASE)


@pytest.fixture
def files(original, tmp_path, monkeypatch):
    """Copy the files to `models` in the working directory, and return their tensors."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    shutil.copytree(original[0], "models")
    return original[1]


@pytest.mark.usefixtures("files")
def test_from_pretrained_shares_the_converted_copy_of_the_cli():
    pipeline = DemoPipeline.from_pretrained("models")
    stored = load_file(
        resolve("models/demo.pth").folder / "unet/diffusion_pytorch_model.safetensors"
    )
    torch.testing.assert_close(pipeline.unet.state_dict(), stored, check_dtype=False)
    assert len([*Path("cache").rglob("model_index.json")]) == 1


def test_extra_tensors_are_reported_once_and_change_no_weight(files, tmp_path, caplog):
    unusable = {"scale": torch.tensor(torch.nan), "step": torch.tensor(3)}
    state = unusable | files["demo.pth"] | EXTRA
    torch.save({"unet_state_dict": state}, "models/demo.pth")
    convert(tmp_path / "models", tmp_path / "out")
    (record,) = caplog.records
    assert record.levelno == logging.INFO
    assert "demo.pth has 7 extra tensors" in record.message
    assert "(scale, step, input_blocks.1.2.text_reweight.0, ...)" in record.message
    unet = load_file("out/unet/diffusion_pytorch_model.safetensors")
    assert len(unet) == len(files["demo.pth"])
    assert {tensor.dtype for tensor in unet.values()} == {torch.float16}
    assert unet["time_embedding.linear_2.bias"].equal(state["time_embed.2.bias"])


@pytest.mark.slow
def test_checkpoint_of_the_official_trainer_is_reported_once_per_conversion(files, caplog):
    torch.save({"unet_state_dict": files["demo.pth"] | EXTRA}, "models/non_ema_7.pth")
    shutil.copy("models/motion_encoder.pth", "models/non_ema_7_motion_encoder.pth")
    for _ in range(2):
        assert resolve("models/non_ema_7.pth", to_train=True).has_motion
    assert caplog.text.count("non_ema_7.pth has 5 extra tensors") == 1


@pytest.mark.parametrize(
    ("bias", "problem"),
    [({}, "1 missing"), ({"time_embed.2.bias": torch.ones(3)}, "1 mismatched")],
)
def test_missing_or_mismatched_tensor_is_refused(bias, problem, files, tmp_path, caplog):
    state = {key: value for key, value in files["demo.pth"].items() if key != "time_embed.2.bias"}
    torch.save({"unet_state_dict": state | bias | EXTRA}, "models/demo.pth")
    with pytest.raises(ModelError, match=f"{problem}: time_embed.2.bias"):
        convert(tmp_path / "models", tmp_path / "out")
    assert not caplog.records


@pytest.mark.parametrize(
    ("name", "unet"), [(BASE[0], BASE[0]), ("motion_encoder.pth", "demo.pth")], ids=["base", "text"]
)
def test_extra_tensors_in_other_files_are_refused(name, unet, files, tmp_path):
    torch.save(files[name] | EXTRA, f"models/{name}")
    with pytest.raises(ModelError, match=f"{name}: .*5 unexpected"):
        convert(tmp_path / "models" / unet, tmp_path / "out")
