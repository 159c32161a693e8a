"""Reproduce how inference servers load and call a diffusers pipeline.

SGLang 0.5.23 and vLLM-Omni 0.30 load a folder with `DiffusionPipeline` and pass the arguments named
in the call signature, or all arguments if it accepts `**kwargs`.
"""

import errno
import inspect
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Any

import diffusers
import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from PIL import Image

from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.motion_pipelines import WanMotionPipeline
from demo_t2v.pipeline import DemoPipeline, DemoVideoPipeline
from demo_t2v.weights.resolve import resolve
from demo_t2v.weights.server_folder import write_server_folder
from helpers import in_process
from helpers.systems import needs_symlinks, not_under_wine
from helpers.tiny_video_models import wan_components

# The servers pass `torch_dtype`, so these tests do too.
pytestmark = pytest.mark.filterwarnings("ignore:`torch_dtype` is deprecated")
PROMPT, MOTION = "a frog in the sky", [[0, "a frog falls"], [2, "a frog moves up"]]


def load_by_sglang(folder: Path) -> Any:
    options = {"torch_dtype": torch.float32, "trust_remote_code": True, "revision": None}
    with pytest.raises(AttributeError, match="has no attribute"):
        DiffusionPipeline.from_pretrained(str(folder), **options)
    return DiffusionPipeline.from_pretrained(str(folder), **options, custom_pipeline=str(folder))


def load_by_vllm_omni(folder: Path) -> Any:
    """Load with the --diffusers-load-kwargs from docs/deployment.md."""
    options = {"trust_remote_code": True, "custom_pipeline": "pipeline"}
    return DiffusionPipeline.from_pretrained(str(folder), torch_dtype=torch.float32, **options)


def index(folder: Path) -> dict[str, Any]:
    tree: dict[str, Any] = json.loads((folder / "model_index.json").read_text("utf-8"))
    return tree


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """`sprites` exported with --for-servers."""
    place = tmp_path_factory.mktemp("served")
    shutil.copytree(BUILT_IN["sprites"], place / "model")  # hard links need one file system
    done = in_process.run(place, "convert", "model", "served", "--for-servers")
    assert (done.returncode, done.stdout, done.stderr) == (0, "served\n", "")
    return place / "served"


def test_servers_generate_the_same_frames_as_the_cli(served: Path, tmp_path: Path) -> None:
    words = ["--steps", "1", "--frames", "4", "--format", "png", "--out", "made"]
    timeline = [word for frame, text in MOTION for word in ("--motion", f"{frame}: {text}")]
    done = in_process.run(tmp_path, "generate", PROMPT, "--model", "sprites", *timeline, *words)
    assert done.returncode == 0, done.stderr
    record = json.loads((tmp_path / "made/manifest.jsonl").read_text("utf-8"))
    files = sorted((tmp_path / "made" / record["file"]).glob("*.png"))
    written = np.stack([np.asarray(Image.open(file)) for file in files]).astype(int)

    def request(output_type: str) -> dict[str, Any]:
        return {
            "prompt": PROMPT,
            "motion_prompt": MOTION,
            "num_inference_steps": 1,
            "num_frames": 4,
            "generator": torch.Generator().manual_seed(record["seed"]),
            "output_type": output_type,
        }

    pipeline = load_by_sglang(served)
    assert "video" in type(pipeline).__name__.lower()
    pipeline.vae.enable_slicing()
    with torch.no_grad():
        frames = pipeline(**request("pt")).frames
    assert frames.shape == (1, 4, 3, 128, 128)
    pixels = (frames[0].movedim(1, -1) * 255).round().int().numpy()
    assert np.abs(pixels - written).max() <= 1

    pipeline = load_by_vllm_omni(served)
    pipeline.enable_vae_tiling()
    # vLLM-Omni passes these defaults whenever the signature names them.
    defaults = {"eta": 0.0, "num_videos_per_prompt": 1}
    assert defaults.keys() <= inspect.signature(pipeline.__call__).parameters.keys()
    with torch.inference_mode():
        (images,) = pipeline(**request("pil"), **defaults).frames
    assert np.abs(np.stack([np.asarray(each) for each in images]) - written).max() <= 1


def test_unknown_request_argument_is_reported(flat_folder: Path) -> None:
    """Servers silently drop unknown arguments unless the signature accepts `**kwargs`."""
    demo = DiffusionPipeline.from_pretrained(flat_folder, trust_remote_code=True)
    for pipeline in (demo, WanMotionPipeline(**wan_components())):
        parameters = inspect.signature(pipeline.__call__).parameters
        assert {"prompt", "num_frames", "num_videos_per_prompt", "motion_prompt"} <= {*parameters}
        assert any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        with pytest.raises(TypeError, match=r"`motion_promt`.* motion_prompt"):
            pipeline(prompt=PROMPT, motion_promt=MOTION)


@pytest.mark.parametrize("loader", [DemoPipeline, DemoVideoPipeline, DiffusionPipeline])
def test_every_loader_returns_tensors_in_the_layout_of_diffusers(flat_folder: Path, loader) -> None:
    remote = {"trust_remote_code": True} if loader is DiffusionPipeline else {}
    pipeline = loader.from_pretrained(flat_folder, **remote)

    def call(**options: Any) -> Any:
        size = {"num_frames": 2, "height": 16, "width": 32, "num_inference_steps": 1}
        return pipeline("a car", generator=torch.Generator().manual_seed(0), **size, **options)

    array, tensor = call().frames, call(output_type="pt").frames
    assert (array.shape, tensor.shape) == ((1, 2, 16, 32, 3), (1, 2, 3, 16, 32))
    assert np.array_equal(tensor.permute(0, 1, 3, 4, 2).numpy(), array)
    assert torch.equal(call(output_type="pt", return_dict=False)[0], tensor)


@not_under_wine("does not identify hard links")
def test_exported_weights_are_hard_links(served: Path) -> None:
    model = served.with_name("model")
    weights = sorted(file.relative_to(model) for file in model.rglob("*.safetensors"))
    assert weights == sorted(file.relative_to(served) for file in served.rglob("*.safetensors"))
    for file in weights:
        assert (served / file).samefile(model / file)
    assert index(served) == index(model) | {"_class_name": "DemoPipeline"}
    assert resolve(str(served)).defaults == resolve("sprites").defaults


def test_adapted_model_is_exported_with_merged_weights(tmp_path: Path) -> None:
    assert in_process.run(tmp_path, "convert", "sprites-fast", "fast", "--for-servers").stderr == ""
    assert index(tmp_path / "fast")["num_inference_steps"] == 4
    assert (tmp_path / "fast/unet/diffusion_pytorch_model.safetensors").is_file()


@needs_symlinks
def test_export_survives_deleting_the_hub_cache(flat_folder: Path, tmp_path: Path) -> None:
    """Files in the Hub cache are symlinks, which break when the cache is deleted."""
    shutil.copytree(flat_folder, tmp_path / "blobs")
    model = Path(shutil.copytree(tmp_path / "blobs", tmp_path / "model", copy_function=os.symlink))
    write_server_folder(model, tmp_path / "served")
    shutil.rmtree(tmp_path / "blobs")
    assert load_by_sglang(tmp_path / "served").unet.config.motion


def test_variant_suffix_is_removed_from_sharded_weights(flat_folder: Path, tmp_path: Path) -> None:
    """SGLang does not request a variant."""
    pipeline = DemoPipeline.from_pretrained(flat_folder)
    pipeline.save_pretrained(tmp_path / "half", variant="fp16", max_shard_size="100KB")
    write_server_folder(tmp_path / "half", tmp_path / "served")
    assert len(list((tmp_path / "served/unet").glob("*-of-*.safetensors"))) > 1
    loaded = load_by_sglang(tmp_path / "served")
    torch.testing.assert_close(loaded.unet.state_dict(), pipeline.unet.state_dict(), rtol=0, atol=0)


def test_exported_wan_supports_motion_prompts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    WanMotionPipeline(**wan_components()).save_pretrained(tmp_path / "wan")
    write_server_folder(tmp_path / "wan", tmp_path / "served")
    assert resolve(str(tmp_path / "served")).defaults == resolve(str(tmp_path / "wan")).defaults
    for load in (load_by_sglang, load_by_vllm_omni):
        # diffusers imports every folder's `pipeline.py` as the same module.
        monkeypatch.delitem(sys.modules, "diffusers_modules.local.pipeline", raising=False)
        pipeline = load(tmp_path / "served")
        assert type(pipeline) is WanMotionPipeline
        assert not hasattr(diffusers, type(pipeline).__name__)


@needs_symlinks
def test_invalid_output_folder_is_rejected(flat_folder: Path, tmp_path: Path) -> None:
    model = Path(shutil.copytree(flat_folder, tmp_path / "model"))
    before = sorted(model.rglob("*"))
    (tmp_path / "link").symlink_to("model")
    (tmp_path / "taken").touch()
    for out, line in {
        "model": "model already exists",
        "model/served": "model/served is inside",
        "link/served": "link/served is inside",
        "taken/served": "taken: Cannot create this folder because a file exists",
    }.items():
        in_process.assert_refused(tmp_path, line, "convert", "model", out, "--for-servers")
    for option in ("--start-motion", "--official"):
        line = f"{option} cannot be combined with --for-servers"
        in_process.assert_refused(
            tmp_path, line, "convert", "model", "out", "--for-servers", option
        )
    assert sorted(model.rglob("*")) == before


def test_weights_are_copied_across_file_systems(
    flat_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def link(*_: Any) -> None:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(os, "link", link)
    write_server_folder(flat_folder, tmp_path / "served")
    assert not caplog.messages
    weights = "unet/diffusion_pytorch_model.safetensors"
    assert (tmp_path / "served" / weights).read_bytes() == (flat_folder / weights).read_bytes()
