"""Model folders: complete or refused, loaded by diffusers' own class too, and from a hub."""

import json
import logging
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from numpy.typing import NDArray

from demo_t2v.loaders.model_folder import ModelError, unused_weights
from demo_t2v.model_zoo.model import read_defaults
from demo_t2v.model_zoo.resolve import load_pipeline
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process, program
from helpers.damage import spoil
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import seeded
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT, assert_one_line

CODE = ["pipeline.py", "unet/demo_unet.py"]


@pytest.fixture
def folder(tiny_folder: Path, tmp_path: Path) -> Path:
    """A copy of a saved model, to be changed."""
    return Path(shutil.copytree(tiny_folder, tmp_path / "model"))


def frames_of(pipeline: Any) -> NDArray[np.float32]:
    pipeline.set_progress_bar_config(disable=True)
    return pipeline("a car falls", generator=seeded(0)).frames


@pytest.fixture(scope="module")
def right(tiny_folder: Path) -> NDArray[np.float32]:
    """The frames of the whole model."""
    return frames_of(DemoPipeline.from_pretrained(tiny_folder))


DIFFUSERS_ALONE = """
import sys
import numpy as np, torch
from diffusers import DiffusionPipeline
from diffusers.pipelines.pipeline_loading_utils import LOADABLE_CLASSES
from diffusers.utils import import_utils

for modules in (sys.modules, LOADABLE_CLASSES):  # as if this package had not been imported
    for name in [name for name in modules if name.startswith("demo_t2v")]:
        del modules[name]
import_utils._peft_available, sys.modules["peft"] = False, None  # only LoRA needs it

class Hidden:
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] == "demo_t2v":
            raise ModuleNotFoundError("No module named 'demo_t2v'", name="demo_t2v")

def load(**options):
    return DiffusionPipeline.from_pretrained(folder, trust_remote_code=True, **options)

folder, out = sys.argv[1:]
sys.meta_path.insert(0, Hidden())
try:
    load()
except ModuleNotFoundError as error:
    print(error)
sys.meta_path.pop(0)
frames = []
for options in ({}, {"custom_pipeline": folder}, {"custom_pipeline": "pipeline"}):
    pipe = load(**options)
    pipe.set_progress_bar_config(disable=True)
    print(type(pipe).__module__, type(pipe.unet).__module__)
    frames.append(pipe("a car falls", generator=torch.Generator().manual_seed(0)).frames)
np.save(out, frames)
"""


def test_diffusers_own_class_loads_a_folder(
    tiny_folder: Path, right: NDArray[np.float32], tmp_path: Path
) -> None:
    """A process of its own: there, only the folder's files import this package. While it cannot be
    found, an error says what to install.
    """
    words = [PYTHON, "-c", DIFFUSERS_ALONE, tiny_folder, tmp_path / "frames.npy"]
    done = subprocess.run(words, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    error, *modules = done.stdout.splitlines()
    assert error.startswith("this model needs the package demo-t2v; install it from ")
    assert modules == ["demo_t2v.pipeline demo_t2v.models.unet"] * 3
    for frames in np.load(tmp_path / "frames.npy"):
        assert np.allclose(frames, right, rtol=0, atol=1e-5)  # its sums may have another order


def test_diffusers_own_class_refuses(folder: Path) -> None:
    with pytest.raises(ValueError, match="trust_remote_code=True"):
        DiffusionPipeline.from_pretrained(folder)
    (folder / "tokenizer/tokenizer.json").unlink()
    with pytest.raises(ModelError, match="tokenizer: has 2 tokens, and the content encoder"):
        DiffusionPipeline.from_pretrained(folder, trust_remote_code=True)


def test_the_pipelines_own_class_runs_no_file_of_the_folder(
    folder: Path, right: NDArray[np.float32]
) -> None:
    for file in CODE:
        (folder / file).write_text("raise SystemExit('was run')\n")
    assert np.array_equal(frames_of(DemoPipeline.from_pretrained(folder)), right)
    assert read_defaults(folder).steps == 3


def refused(folder: Path, line: str) -> Any:
    """Expects one line with the folder and `line`, a pattern."""
    return pytest.raises(ModelError, match=rf"^.*{folder}.*{line}.*\Z")


NEEDED = {
    "model_index.json": "model_index.json",
    "content_encoder/config.json": "content_encoder/config.json: is missing",
    "content_encoder/model.safetensors": "model.safetensors",
    "motion_encoder/config.json": "motion_encoder/config.json: is missing",
    "motion_encoder/model.safetensors": "model.safetensors",
    "scheduler/scheduler_config.json": "scheduler/scheduler_config.json: is missing",
    "tokenizer/tokenizer.json": "tokenizer: has no tokenizer.json",
    "unet/config.json": "unet/config.json: is missing",
    "unet/diffusion_pytorch_model.safetensors": "diffusion_pytorch_model",
    "vae/config.json": "vae/config.json: is missing",
    "vae/diffusion_pytorch_model.safetensors": "diffusion_pytorch_model",
}
PARTS = ["content_encoder", "motion_encoder", "scheduler", "tokenizer", "unet", "vae"]


def test_every_file_is_needed_or_changes_nothing(folder: Path, right: NDArray[np.float32]) -> None:
    for name, line in (NEEDED | dict.fromkeys(PARTS, "is missing")).items():
        (folder / name).rename(folder.parent / "away")
        with refused(folder, line):
            load_pipeline(str(folder), "cpu")
        if name in PARTS:
            with pytest.raises(ModelError, match=rf"{name}\S*: is missing"):
                DemoPipeline.from_pretrained(folder)
        (folder.parent / "away").rename(folder / name)
    others = {file for file in folder.rglob("*") if file.is_file()}
    others -= {folder / name for name in NEEDED}
    assert {folder / name for name in CODE} < others
    for file in others:
        file.unlink()
    # An index without Python files is that of older folders.
    index = json.loads((folder / "model_index.json").read_text())
    index |= {"_class_name": "DemoPipeline", "unet": ["demo_t2v.models.unet", "DemoUNet"]}
    for tree in (None, index):
        if tree:
            (folder / "model_index.json").write_text(json.dumps(tree))
        assert np.array_equal(frames_of(load_pipeline(str(folder), "cpu")), right)
    assert read_defaults(folder).steps == 3


def index(**changes: Any) -> str:
    whole = {"_class_name": "DemoPipeline", "num_inference_steps": 3, "guidance_scale": 3.0}
    return json.dumps(whole | changes)


@pytest.mark.parametrize(
    ("file", "text", "line"),
    [
        ("model_index.json", '{"_class_name": "CogVideoXPipeline"}', "holds a CogVideoX"),
        ("model_index.json", "{", "is not the JSON of a model"),
        ("model_index.json", '{"_class_name": "DemoPipeline"}', "no usable 'num_inference_steps'"),
        ("model_index.json", index(negative_prompt=3), "negative_prompt should be a text, not 3"),
        ("model_index.json", index(guidance_interval=[0.5, 0.2]), "interval .*the lower one first"),
        ("vae/config.json", "[]", "is not the JSON of a model"),
        ("unet/diffusion_pytorch_model.safetensors", "cut short", "cannot be loaded"),
    ],
)
def test_a_file_that_is_damaged(folder: Path, file: str, text: str, line: str) -> None:
    (folder / file).write_text(text)
    with refused(folder, line):
        load_pipeline(str(folder), "cpu")


@pytest.mark.parametrize("part", ["unet", "vae", "content_encoder", "motion_encoder"])
def test_missing_weights_are_not_drawn_at_random(folder: Path, part: str) -> None:
    spoil(folder, part, lambda tensors: tensors.popitem())
    line = rf"^{folder}/{part}: 1 tensors are missing, \S+; the model is incomplete"
    with pytest.raises(ModelError, match=line):
        DemoPipeline.from_pretrained(folder)


def test_weights_that_are_no_numbers(folder: Path) -> None:
    spoil(folder, "unet", lambda tensors: tensors["conv_out.bias"].fill_(1e5))
    load_pipeline(str(folder), "cpu", "float32")
    with refused(folder, r"conv_out\.bias has numbers that are not finite; .*float32"):
        load_pipeline(str(folder), "cpu", "float16")


def test_weights_in_several_files(tiny_pipeline: DemoPipeline, tmp_path: Path) -> None:
    tiny_pipeline.save_pretrained(tmp_path / "model", max_shard_size="100KB")
    shards = sorted((tmp_path / "model/unet").glob("*.safetensors"))
    assert len(shards) > 2
    load_pipeline(str(tmp_path / "model"), "cpu")
    shards[1].unlink()
    with refused(tmp_path, shards[1].name):
        load_pipeline(str(tmp_path / "model"), "cpu")


def test_a_denoiser_without_its_motion_encoder(tiny_pipeline: DemoPipeline) -> None:
    with pytest.raises(ModelError, match="motion_encoder: is missing; the denoiser has motion"):
        DemoPipeline(**{**tiny_pipeline.components, "motion_encoder": None})


def test_pickled_weights(folder: Path, tiny_pipeline: DemoPipeline, right: NDArray) -> None:
    """diffusers reads them, as tensors alone; the command line refuses them in one line."""
    for part in ("unet", "vae"):
        (file,) = (folder / part).glob("*.safetensors")
        torch.save(getattr(tiny_pipeline, part).state_dict(), file.with_suffix(".bin"))
        file.unlink()
    assert np.array_equal(frames_of(DemoPipeline.from_pretrained(folder)), right)
    with pytest.raises(ModelError, match=r"pytorch_model\.bin: only safetensors are read; Demo"):
        load_pipeline(str(folder), "cpu")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--cache forecast --steps 3", "cache forecast: needs 16 steps"),
        ("--cache deep --scheduler heun", "calls the network several times"),
        ("--cache deep --cache-interval 9", "cache_interval 9: must be at most"),
        ("--height 40", "height"),
        ("--model sprites-base --motion-guidance 9", "the model has no motion branch"),
        ("--offload sequential --device cpu", "offload sequential: needs a GPU"),
        ("--max-memory 1kB", "max_memory 1MiB: the least for this model is"),
        ("--preset fast --steps 50", "preset fast and num_inference_steps are both given"),
        ("--lora empty.safetensors", "empty.safetensors: is no complete safetensors file"),
        ("--deepspeed-config empty.safetensors", "empty.safetensors"),
    ],
)
def test_no_folder_is_made(tmp_path: Path, tiny_folder: Path, words: str, message: str) -> None:
    """The user's folder stays, and nothing is left in it."""
    (tmp_path / "empty.safetensors").touch()
    (tmp_path / "mine").mkdir()
    options = ("--model", tiny_folder, "--out", "mine/below/it", *words.split())
    assert_one_line(in_process.run(tmp_path, "generate", "a car falls", *options), 2, message)
    assert {file.name for file in tmp_path.rglob("*")} == {"empty.safetensors", "mine"}


def test_missing_weights_are_one_line(folder: Path, tmp_path: Path) -> None:
    """In a process of its own, where libraries print too."""
    spoil(folder, "unet", lambda tensors: tensors.popitem())
    done = program.run(tmp_path, "generate", "a car falls", "--model", "model", "--out", "new")
    assert_one_line(done, 2, "model/unet: 1 tensors are missing")
    assert not (tmp_path / "new").exists()


GENERATE = ("generate", "a car", "--steps", "1", "--frames", "2", "--out", "made", "--model")
NETWORKS = ("content_encoder/model", "motion_encoder/model")
NETWORKS += ("unet/diffusion_pytorch_model", "vae/diffusion_pytorch_model")


@pytest.fixture
def hub(tmp_path: Path, tiny_pipeline: DemoPipeline) -> Iterator[tuple[str, type[FolderHub]]]:
    """The address of a hub with one model, in two variants, and its handler."""
    for variant in (None, "fp16"):
        tiny_pipeline.save_pretrained(tmp_path / "hub", variant=variant)
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address:
        yield address, handler


def weights(handler: type[FolderHub]) -> list[str]:
    """The weights that were fetched since the last call."""
    found = sorted(name for name, _ in handler.sent if name.endswith(".safetensors"))
    handler.sent.clear()
    return found


@pytest.mark.parametrize("variant", ["", ".fp16"])
def test_one_variant_is_fetched_and_used_again_offline(
    tmp_path: Path, hub: tuple[str, type[FolderHub]], variant: str
) -> None:
    address, handler = hub
    with hub_at(address, tmp_path):
        if variant:
            DemoPipeline.from_pretrained("org/name", variant=variant[1:])
        else:
            made = in_process.run(tmp_path, *GENERATE, "org/name")
            assert made.stderr.splitlines()[-1].startswith("1 made")
    assert weights(handler) == [f"{network}{variant}.safetensors" for network in NETWORKS]
    for offline in ("1", "0"):
        with hub_at(address, tmp_path, HF_HUB_OFFLINE=offline):
            again = in_process.run(tmp_path, *GENERATE, "org/name")
        assert again.returncode == 0, again.stderr
        assert weights(handler) == []


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        ("TextToVideoSDPipeline", "`demo-t2v convert org/name FOLDER` makes a model folder of it"),
        (
            "CogVideoXPipeline",
            "a DemoPipeline, WanPipeline, WanImageToVideoPipeline, LTXPipeline or "
            "LTXConditionPipeline is needed",
        ),
        ("LTX2Pipeline", "of LTX-Video, the text-to-video models 0.9.0 to 0.9.8 work"),
        ("LTXLatentUpsamplePipeline", "of LTX-Video, the text-to-video models"),
    ],
)
def test_another_pipeline_is_refused_before_its_weights(
    tmp_path: Path, hub: tuple[str, type[FolderHub]], kind: str, remedy: str
) -> None:
    address, handler = hub
    (handler.folder / "model_index.json").write_text(json.dumps({"_class_name": kind}))
    with hub_at(address, tmp_path):
        done = in_process.run(tmp_path, *GENERATE, "org/name")
    assert_one_line(done, 2, f"org/name: holds a {kind}; {remedy}")
    assert weights(handler) == []


ONE, HALF, PICKLED = "a.safetensors", "a.fp16.safetensors", "a.bin"
SHARDS = ("a-00001-of-00002.safetensors", "a-00002-of-00002.safetensors")


@pytest.mark.parametrize(
    ("unet", "vae", "unused"),
    [
        ((ONE, HALF, PICKLED), (ONE,), {f"unet/{HALF}", f"unet/{PICKLED}"}),
        ((HALF,), (ONE, HALF), {f"vae/{ONE}"}),
        (SHARDS, (PICKLED, "config.json"), set()),
    ],
)
def test_weights_of_other_variants_and_formats_are_unused(
    unet: tuple[str, ...], vae: tuple[str, ...], unused: set[str]
) -> None:
    names = ["README.md", *(f"unet/{name}" for name in unet), *(f"vae/{name}" for name in vae)]
    assert set(unused_weights(names)) == unused


def test_half_precision_on_a_cpu_is_no_reason_for_a_warning(
    tiny_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """diffusers says that it fails, once for each component."""
    logger = logging.getLogger("diffusers")  # it passes nothing on
    logger.addHandler(caplog.handler)
    try:
        assert load_pipeline(str(tiny_folder), "cpu", "float16").unet.dtype == torch.float16
    finally:
        logger.removeHandler(caplog.handler)
    assert caplog.messages == []
