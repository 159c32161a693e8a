"""Locating and reading the official files, including truncated and unsafe ones."""

import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ModelError
from demo_t2v.inference.backends.ray_data import make_paths_absolute
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.weights.convert import importer
from demo_t2v.weights.convert.files import OfficialFiles, read_torch_file
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.program import assert_one_line
from helpers.published_layout import lightning_checkpoint, write_torch_file

RUN = "workspace/t2v_train_deepspeed11-28_12:30"
LAST = f"{RUN}/checkpoints/non_ema_00010000"
BASE_DENOISER = "models/modelscopet2v/text2video_pytorch_model.pth"
CLIP = "models/modelscopet2v/open_clip_pytorch_model.bin"
BASE = ("models/modelscopet2v/VQGAN_autoencoder.pth", CLIP)
DEMO = ("models/demo/demo.pth", *BASE, "models/demo/motion_encoder.pth")
TRAINED = (f"{LAST}.pth", *BASE, f"{LAST}_motion_encoder.pth")


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create stub files in the official layout. Each UNet holds one identifying tensor."""
    monkeypatch.chdir(tmp_path)
    steps = (f"{RUN}/checkpoints/non_ema_00002000", LAST)
    encoders = [f"{step}_motion_encoder.pth" for step in steps]
    for name in (*BASE, DEMO[-1], *encoders):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    torch.save({"middle_block.3.bias": torch.zeros(1)}, BASE_DENOISER)
    for name in (DEMO[0], *(f"{step}.pth" for step in steps)):
        torch.save({"middle_block.4.bias": torch.zeros(1)}, name)
    return tmp_path


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("models/demo", DEMO),
        ("models/demo/demo.pth", DEMO),
        ("models", DEMO),
        (",".join(DEMO), DEMO),
        (f"models/demo/demo.pth,,{CLIP}", DEMO),
        ("models/modelscopet2v", (BASE_DENOISER, *BASE)),
        (f"{LAST}.pth", TRAINED),
        (f"{RUN}/checkpoints", TRAINED),
        (RUN, TRAINED),
        (f"{LAST}.pth,,,{DEMO[3]}", (f"{LAST}.pth", *BASE, DEMO[3])),
    ],
)
def test_model_name_resolves_to_official_files(
    checkout: Path, name: str, files: tuple[str, ...]
) -> None:
    found = OfficialFiles.find(Path(name))
    assert found is not None
    assert [file.absolute() for file in found] == [checkout / file for file in files]
    # Ray actors run in another folder.
    config = make_paths_absolute(InferenceConfig(pretrained=name))
    assert config.model == ",".join(str(checkout / file) for file in files)


def test_base_files_are_found_in_a_sibling_clone() -> None:
    clone = Path("clones/modelscope-damo-text-to-video-synthesis")
    shutil.copytree("models/demo", "clones/demo")
    shutil.copytree("models/modelscopet2v", clone)
    found = OfficialFiles.find(Path("clones/demo"))
    assert found is not None
    assert found.clip == clone.absolute() / "open_clip_pytorch_model.bin"


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("none.pth", "none.pth does not exist"),
        ("none.pth,a.pth,b.bin", "none.pth does not exist"),
        ("models/demo/demo.pth,a.pth", "models/demo/demo.pth.* a.pth"),
        (",".join([*DEMO, "a.pth"]), "at most four comma-separated files .* but got 5"),
        ("alone", "alone/demo.pth requires VQGAN_autoencoder.pth, open_clip_pytorch_model.bin, m"),
        ("step", "non_ema_7.pth .*non_ema_7_motion_encoder.pth"),
        ("a,b", "'a,b'.*built-in model"),
        ("models/other", "'models/other'.*`demo-t2v download base demo --to"),
        ("other", "other .*none .*UNet"),
        ("named/demo.pth", "demo.pth .*no motion"),
        ("named", "text2video_pytorch_model.pth .*DEMO's UNet"),
    ],
)
def test_missing_or_misnamed_files_are_reported(name: str, line: str) -> None:
    for folder in ("alone", "step", "other", "named"):
        Path(folder).mkdir()
    shutil.copy(DEMO[0], "step/non_ema_7.pth")
    shutil.copy(DEMO[3], "step/motion_encoder.pth")
    Path("other/else.pth").touch()
    if name == "named/demo.pth":
        shutil.copy(BASE_DENOISER, name)
    shutil.copy(DEMO[0], "named/text2video_pytorch_model.pth")
    if name == "alone":
        Path("models/demo/demo.pth").rename("alone/demo.pth")
        shutil.rmtree("models")
    with pytest.raises(ModelError, match=rf"^.*{line.replace('/', '.')}.*\Z"):
        resolve(name)


@pytest.mark.parametrize("missing", DEMO)
def test_missing_file_error_suggests_the_download_command(missing: str) -> None:
    Path(missing).unlink()
    with pytest.raises(ModelError, match="`demo-t2v download base demo --to models`") as caught:
        resolve("models/demo")
    assert Path(missing).name in str(caught.value)


@pytest.mark.parametrize("present", BASE)
def test_missing_unet_is_reported(present: str) -> None:
    for file in {BASE_DENOISER, *BASE} - {present}:
        Path(file).unlink()
    line = rf"Found {Path(present).name}, .*text2video_pytorch_model\.pth is missing\. Run `demo"
    with pytest.raises(ModelError, match=line):
        resolve("models/modelscopet2v")


def test_files_are_converted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent callers share one conversion, and a changed file triggers a new one.

    Training needs a separate conversion with the motion branch and the image tower.
    """
    monkeypatch.setenv("XDG_CACHE_HOME", "cache")
    conversions = []

    def convert(
        _: OfficialFiles, out: Path, start_motion: bool, image_tower: bool, **_options
    ) -> None:
        time.sleep(0.05)
        for file in ("model_index.json", "unet/config.json", "vae/config.json"):
            (out / file).parent.mkdir(parents=True, exist_ok=True)
            (out / file).write_text('{"_class_name": "DemoPipeline"}')
        conversions.append((start_motion, image_tower))

    monkeypatch.setattr(importer, "convert", convert)
    with ThreadPoolExecutor() as pool:
        one, two = pool.map(resolve, ["models/demo/demo.pth"] * 2)
    assert one == two
    assert resolve("models/demo").folder == one.folder
    config = load(
        AnyTrainConfig,
        None,
        ["task=denoiser", "log_dir=run", "num_steps=1", "batch_size=1", "lr=1", "resolution=64"],
        {"autoencoder": "mine", "clip": "models/modelscopet2v", "base": "models/demo"}
        | {"train_dataset.type": "sprites"},
    )
    found = resolve_models(config)
    assert found.autoencoder == Path("mine")
    assert len({one.folder, found.clip, found.base}) == 3
    assert conversions == [(False, False), (True, True), (False, True)]
    Path(DEMO[3]).write_text("trained once more")
    assert resolve("models/demo").folder != one.folder


ZIPPED = [True, False] if torch.__version__ < "2.15" else [True]  # 2.16 refuses the old format
STATE = {"out.2.weight": torch.arange(6.0).reshape(2, 3), "out.2.bias": torch.ones(2).half()}


class Harmful:
    """Creates a folder when unpickled."""

    def __init__(self, trace: Path) -> None:
        self.trace = trace

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.trace),)


@pytest.mark.parametrize("below", [None, "unet_state_dict", "state_dict"])
@pytest.mark.parametrize("zipped", ZIPPED)
def test_intact_file_is_read(tmp_path: Path, below: str | None, zipped: bool) -> None:
    content = STATE if below is None else {below: STATE, "epoch": 3}
    torch.save(content, tmp_path / "a.pth", _use_new_zipfile_serialization=zipped)
    found = read_torch_file(tmp_path / "a.pth")
    assert found.keys() == STATE.keys()
    for name, tensor in STATE.items():
        assert found[name].dtype == tensor.dtype
        assert torch.equal(found[name], tensor)


def test_lightning_checkpoint_is_read(tmp_path: Path) -> None:
    """The checkpoint holds scalars pickled by NumPy 1 and by the installed version."""
    known = torch.serialization.get_safe_globals()
    checkpoint = lightning_checkpoint(STATE) | {"loss": np.float64(0.5)}
    write_torch_file(checkpoint, tmp_path / "a.pth")
    with ThreadPoolExecutor() as pool:
        for found in pool.map(read_torch_file, [tmp_path / "a.pth"] * 20):
            assert all(torch.equal(found[name], tensor) for name, tensor in STATE.items())
    assert {*torch.serialization.get_safe_globals()} == {*known}


def test_pickled_code_is_not_run(checkout: Path) -> None:
    torch.save({"a": Harmful(checkout / "trace")}, DEMO[0])
    done = in_process.run(checkout, "generate", "a dog", "--model", "models/demo")
    assert_one_line(done, 2, DEMO[0], f"{os.name}.mkdir", "rename")
    assert not (checkout / "trace").exists()


@pytest.mark.parametrize("zipped", ZIPPED)
def test_truncated_file_is_reported(tmp_path: Path, zipped: bool) -> None:
    file = tmp_path / "a.pth"
    state = {f"layer.{n}": torch.randn(50, 50) for n in range(20)}
    torch.save(state, file, _use_new_zipfile_serialization=zipped)
    whole = file.read_bytes()
    for fraction in (0.0, 0.1, 0.5, 0.9, 0.999):
        file.write_bytes(whole[: int(len(whole) * fraction)])
        with pytest.raises(
            ModelError,
            match=rf"^{re.escape(str(file))} is (corrupt|truncated|empty).* Download it again\.\Z",
        ):
            read_torch_file(file)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ([torch.ones(2)], r"a\.pth.* state dict"),
        ({}, r"a\.pth.* state dict"),
        ({"a": 3}, "entry a is not a tensor"),
        ({"unet_state_dict": {"a": "b"}}, "entry a is not a tensor"),
    ],
)
def test_file_without_a_state_dict_is_rejected(tmp_path: Path, content: Any, message: str) -> None:
    torch.save(content, tmp_path / "a.pth")
    with pytest.raises(ModelError, match=message):
        read_torch_file(tmp_path / "a.pth")


def test_missing_file_and_lfs_pointer_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"a\.pth does not exist"):
        read_torch_file(tmp_path / "a.pth")
    (tmp_path / "a.pth").write_text("version https://git-lfs.github.com/spec/v1\noid sha256:12\n")
    with pytest.raises(ModelError, match=r"a\.pth.* Git LFS"):
        read_torch_file(tmp_path / "a.pth")
