"""The published files: where the published code has them; whole, cut short, and dangerous."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from demo_t2v.config import InferenceConfig, load
from demo_t2v.inference.backends.ray_data import with_absolute_paths
from demo_t2v.loaders.model_folder import ModelError
from demo_t2v.model_zoo.convert import importer
from demo_t2v.model_zoo.convert.files import PublishedFiles, read_torch_file
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.training.config import AnyTrainConfig, find_models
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
    """A folder with the files, where a denoiser has only the tensor by which DEMO is recognized."""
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
def test_the_files_of_a_name(checkout: Path, name: str, files: tuple[str, ...]) -> None:
    found = PublishedFiles.find(Path(name))
    assert found is not None
    assert [file.absolute() for file in found] == [checkout / file for file in files]
    config = with_absolute_paths(InferenceConfig(pretrained=name))  # for an actor in another folder
    assert config.model == ",".join(str(checkout / file) for file in files)


def test_a_clone_from_the_hub_beside_it() -> None:
    clone = Path("clones/modelscope-damo-text-to-video-synthesis")
    shutil.copytree("models/demo", "clones/demo")
    shutil.copytree("models/modelscopet2v", clone)
    found = PublishedFiles.find(Path("clones/demo"))
    assert found is not None
    assert found.clip == clone.absolute() / "open_clip_pytorch_model.bin"


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("none.pth", "none.pth: there is no such file"),
        ("none.pth,a.pth,b.bin", "none.pth: there is no such file"),
        ("models/demo/demo.pth,a.pth", "models/demo/demo.pth: needs a.pth beside it"),
        (",".join([*DEMO, "a.pth"]), "lists 5 files; a model has four at most"),
        ("alone", "alone/demo.pth: needs VQGAN_autoencoder.pth, open_clip_pytorch_model.bin, mot"),
        ("step", "non_ema_7.pth: needs non_ema_7_motion_encoder.pth beside it"),
        ("a,b", "a,b: is no model; use sprites"),
        ("models/other", "models/other: is no model; run `bash models/download.sh`, or use"),
        ("other", "other: has .pth files, but no denoiser among them"),
        ("named/demo.pth", "demo.pth: holds the base denoiser, which has no motion transformers"),
        ("named", "text2video_pytorch_model.pth: holds DEMO's denoiser, not the base one"),
    ],
)
def test_files_that_are_not_there(name: str, line: str) -> None:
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
    with pytest.raises(ModelError, match=rf"^.*{line}.*\Z"):
        resolve(name)


@pytest.mark.parametrize("missing", DEMO)
def test_a_folder_with_half_of_the_weights(missing: str) -> None:
    Path(missing).unlink()
    with pytest.raises(ModelError, match=r"; run `bash models/download\.sh`$") as caught:
        resolve("models/demo")
    assert Path(missing).name in str(caught.value)


@pytest.mark.parametrize("present", BASE)
def test_a_folder_without_a_denoiser(present: str) -> None:
    for file in {BASE_DENOISER, *BASE} - {present}:
        Path(file).unlink()
    line = rf"text2video_pytorch_model\.pth: is missing beside {Path(present).name}; run `bash mod"
    with pytest.raises(ModelError, match=line):
        resolve("models/modelscopet2v")


def test_files_are_converted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where several processes of one launcher ask for them; and anew for a training, which
    needs the motion branch and the image tower, and after a change.
    """
    monkeypatch.setenv("XDG_CACHE_HOME", "cache")
    made = []

    def convert(_: PublishedFiles, out: Path, start_motion: bool, image_tower: bool) -> None:
        time.sleep(0.05)
        for file in ("model_index.json", "unet/config.json", "vae/config.json"):
            (out / file).parent.mkdir(parents=True, exist_ok=True)
            (out / file).write_text('{"_class_name": "DemoPipeline"}')
        made.append((start_motion, image_tower))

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
    found = find_models(config)
    assert found.autoencoder == Path("mine")
    assert len({one.folder, found.clip, found.base}) == 3
    assert made == [(False, False), (True, True), (False, True)]
    Path(DEMO[3]).write_text("trained once more")
    assert resolve("models/demo").folder != one.folder


STATE = {"out.2.weight": torch.arange(6.0).reshape(2, 3), "out.2.bias": torch.ones(2).half()}


class Harmful:
    """Leaves a file behind when it is unpickled."""

    def __init__(self, trace: Path) -> None:
        self.trace = trace

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.trace),)


@pytest.mark.parametrize("below", [None, "unet_state_dict", "state_dict"])
@pytest.mark.parametrize("zipped", [True, False])
def test_a_whole_file(tmp_path: Path, below: str | None, zipped: bool) -> None:
    content = STATE if below is None else {below: STATE, "epoch": 3}
    torch.save(content, tmp_path / "a.pth", _use_new_zipfile_serialization=zipped)
    found = read_torch_file(tmp_path / "a.pth")
    assert found.keys() == STATE.keys()
    for name, tensor in STATE.items():
        assert found[name].dtype == tensor.dtype
        assert torch.equal(found[name], tensor)


def test_the_weights_of_a_lightning_checkpoint(tmp_path: Path) -> None:
    """Its figures are of numpy 1, and one is of the present version."""
    known = torch.serialization.get_safe_globals()
    checkpoint = lightning_checkpoint(STATE) | {"loss": np.float64(0.5)}
    write_torch_file(checkpoint, tmp_path / "a.pth")
    with ThreadPoolExecutor() as pool:
        for found in pool.map(read_torch_file, [tmp_path / "a.pth"] * 20):
            assert all(torch.equal(found[name], tensor) for name, tensor in STATE.items())
    assert {*torch.serialization.get_safe_globals()} == {*known}


def test_code_is_not_run(checkout: Path) -> None:
    torch.save({"a": Harmful(checkout / "trace")}, DEMO[0])
    done = in_process.run(checkout, "generate", "a dog", "--model", "models/demo")
    line = f"{DEMO[0]}: names posix.mkdir, which could run code, and is not read; delete it and run"
    assert_one_line(done, 2, line)
    assert not (checkout / "trace").exists()


@pytest.mark.parametrize("zipped", [True, False])
def test_a_file_that_was_cut_short(tmp_path: Path, zipped: bool) -> None:
    file = tmp_path / "a.pth"
    state = {f"layer.{n}": torch.randn(50, 50) for n in range(20)}
    torch.save(state, file, _use_new_zipfile_serialization=zipped)
    whole = file.read_bytes()
    for share in (0.0, 0.1, 0.5, 0.9, 0.999):
        file.write_bytes(whole[: int(len(whole) * share)])
        with pytest.raises(ModelError, match=rf"^{file}: is damaged.*; get it again\Z"):
            read_torch_file(file)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ([torch.ones(2)], "holds no tensors by name"),
        ({}, "holds no tensors by name"),
        ({"a": 3}, "a is no tensor"),
        ({"unet_state_dict": {"a": "b"}}, "a is no tensor"),
    ],
)
def test_a_file_of_something_else(tmp_path: Path, content: Any, message: str) -> None:
    torch.save(content, tmp_path / "a.pth")
    with pytest.raises(ModelError, match=message):
        read_torch_file(tmp_path / "a.pth")


def test_no_file_and_a_file_that_is_no_pickle(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"a\.pth: there is no such file"):
        read_torch_file(tmp_path / "a.pth")
    (tmp_path / "a.pth").write_text("version https://git-lfs.github.com/spec/v1\noid sha256:12\n")
    with pytest.raises(ModelError, match=r"a\.pth: is damaged, or no file of weights"):
        read_torch_file(tmp_path / "a.pth")
