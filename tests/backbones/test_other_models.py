"""The official default settings of Wan and LTX-Video, and the flow shift."""

import hashlib
import json
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import (
    DiffusionPipeline,
    FlowMatchEulerDiscreteScheduler,
    LTXConditionPipeline,
    UniPCMultistepScheduler,
    WanPipeline,
)
from PIL import Image
from torch import Tensor

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.diffusion.schedulers import make_flow_scheduler
from demo_t2v.inference.pipeline_calls import get_calls
from demo_t2v.motion_pipelines import (
    LTXConditionMotionPipeline,
    LTXMotionPipeline,
    WanImageToVideoMotionPipeline,
    WanMotionPipeline,
)
from demo_t2v.web.server import open_session
from demo_t2v.weights.model import ModelInfo, get_model_info
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import seeded
from helpers.program import assert_one_line
from helpers.tiny_video_models import (
    ltx_components,
    wan_components,
    wan_image_components,
    wan_transformer,
)

LARGE = {"num_attention_heads": 40, "attention_head_dim": 128}  # 14B
SMALL = {"num_attention_heads": 12, "attention_head_dim": 128}  # 1.3B
CONVERTED = {"_class_name": "UniPCMultistepScheduler", "flow_shift": 3.0}
VAE = {"scale_factor_spatial": 8}
NEGATIVE, SHAKING = "ce96e0324e4b54ce", "\u955c\u5934\u6643\u52a8\uff0c"
"""SHA-256 of `sample_neg_prompt` in `wan/configs/shared_config.py`, and the Wan 2.1 I2V prefix."""
WAN, I2V = {"_class_name": "WanPipeline"}, {"_class_name": "WanImageToVideoPipeline"}


def model(
    index: dict[str, Any], transformer: dict[str, int], scheduler: Any = CONVERTED
) -> ModelInfo:
    denoiser = transformer | {"patch_size": (1, 2, 2)}
    return ModelInfo(index, denoiser, VAE, "wan", scheduler=scheduler)


@pytest.mark.parametrize(
    ("published", "size", "steps", "guidance", "shift"),
    [
        (model(WAN, SMALL), (480, 832, 81, 16), 50, (6.0, None), 8.0),
        (model(WAN, LARGE), (480, 832, 81, 16), 50, (5.0, None), 5.0),
        (model(I2V, LARGE), (480, 832, 81, 16), 40, (5.0, None), None),
        (
            model(WAN | {"boundary_ratio": 0.875}, LARGE),
            (720, 1280, 81, 16),
            *(40, (4.0, 3.0), 12.0),
        ),
        (
            model(I2V | {"boundary_ratio": 0.9}, LARGE),
            (720, 1280, 81, 16),
            *(40, (3.5, None), 5.0),
        ),
        (
            model(WAN | {"expand_timesteps": True, "boundary_ratio": None}, SMALL),
            (704, 1280, 121, 24),
            *(50, (5.0, None), 5.0),
        ),
        (model({"_class_name": "LTXPipeline"}, SMALL), (512, 704, 161, 25), 50, (3.0, None), None),
    ],
)
def test_defaults_match_the_official_settings(
    published: ModelInfo,
    size: tuple[int, ...],
    steps: int,
    guidance: tuple[float, float | None],
    shift: float | None,
) -> None:
    """A shift of None keeps the shift of the saved scheduler, which is 3 here."""
    config = published.resolve_config(InferenceConfig())
    assert (config.height, config.width, config.num_frames, config.fps) == size
    assert config.num_inference_steps == steps
    assert (config.guidance_scale, published.defaults.guidance_2) == guidance
    assert config.flow_shift == shift
    if published.pipeline_class_name == "LTXPipeline":
        assert config.negative_prompt.startswith("worst quality, ")
        return
    from_image = "boundary_ratio" not in published.index and published.needs_image
    assert config.negative_prompt.startswith(SHAKING) == from_image
    text = config.negative_prompt.removeprefix(SHAKING)
    assert hashlib.sha256(text.encode()).hexdigest().startswith(NEGATIVE)


@pytest.mark.parametrize("index", [WAN, I2V])
def test_only_wan_2_1_i2v_has_a_lower_shift_at_480p(index: dict[str, Any]) -> None:
    wan = model(index, LARGE)

    def shift(**options: Any) -> float | None:
        return wan.resolve_config(InferenceConfig(**options)).flow_shift

    assert shift(height=720, width=1280) == shift(height=1280, width=720) == 5.0
    assert shift(height=832, width=480) == (5.0 if index is WAN else None)
    assert shift(height=720, width=1280, flow_shift=3.0) is None
    assert shift(flow_shift=7.5) == 7.5


@pytest.mark.parametrize(
    "scheduler",
    [
        CONVERTED | {"flow_shift": 16.0},
        {"_class_name": "FlowMatchEulerDiscreteScheduler", "shift": 1.0, "flow_shift": 3.0},
    ],
)
def test_custom_scheduler_shift_is_kept(scheduler: dict[str, Any]) -> None:
    """The converter always writes 3, so any other value was set for a fine-tuned model."""
    assert (
        model(WAN, LARGE, scheduler).resolve_config(InferenceConfig(height=720)).flow_shift is None
    )


def latents(pipeline: Any, prompt: str = "a car", **options: Any) -> Tensor:
    pipeline.set_progress_bar_config(disable=True)
    frames: Tensor = pipeline(
        prompt,
        height=32,
        width=32,
        num_frames=9,
        num_inference_steps=3,
        max_sequence_length=16,
        generator=torch.Generator().manual_seed(0),
        output_type="latent",
        **options,
    ).frames
    return frames


SCHEDULERS = {
    "flow_shift": UniPCMultistepScheduler(
        prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=3.0
    ),
    "shift": FlowMatchEulerDiscreteScheduler(shift=3.0),
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_flow_shift_argument_applies_to_one_call(name: str) -> None:
    """The result matches diffusers with a shifted scheduler, and the pipeline is unchanged."""
    original, parts = SCHEDULERS[name], wan_components()
    pipeline = WanMotionPipeline(**parts | {"scheduler": original})
    shifted = type(original).from_config(original.config, **{name: 7.0})
    expected = latents(WanPipeline(**parts | {"scheduler": shifted}), "a car rises")
    assert torch.equal(latents(pipeline, "a car rises", flow_shift=7.0), expected)
    assert torch.equal(latents(pipeline, motion_prompt="rises", flow_shift=7.0), expected)
    assert pipeline.scheduler is original
    assert (latents(pipeline, "a car rises") - expected).abs().max() > 0.01


@pytest.mark.parametrize("name", ["dpm++", "unipc", "euler", "heun"])
def test_another_scheduler_keeps_the_shift(name: str) -> None:
    """A shift of 5 maps sigma to 5 sigma / (1 + 4 sigma), which is 5/6 at sigma = 1/2."""
    original = UniPCMultistepScheduler(
        prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=5.0
    )
    scheduler = make_flow_scheduler(name, original)
    scheduler.set_timesteps(999)
    assert (scheduler.sigmas - 5 / 6).abs().min() < 0.01
    pipeline = WanMotionPipeline(**wan_components() | {"scheduler": scheduler})
    assert latents(pipeline, motion_prompt="rises").isfinite().all()
    assert get_model_info(pipeline).resolve_config(InferenceConfig()).flow_shift is None


@pytest.mark.parametrize("shift", [0.0, -1.0, float("nan"), float("inf")])
def test_invalid_flow_shift_is_rejected(shift: float) -> None:
    with pytest.raises(ValueError, match=r"^`flow_shift` must be finite and greater than 0"):
        latents(WanMotionPipeline(**wan_components()), flow_shift=shift)


def test_ltx_video_rejects_flow_shift() -> None:
    scheduler = FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True)
    pipeline = LTXMotionPipeline(**ltx_components() | {"scheduler": scheduler})
    with pytest.raises(
        ValueError, match="EulerDiscreteScheduler is not configured with a constant"
    ):
        latents(pipeline, flow_shift=3.0)
    with pytest.raises(ConfigError, match=r"ltx does not support `flow_shift`.* a Wan model"):
        get_model_info(pipeline).resolve_config(InferenceConfig(model="ltx", flow_shift=3.0))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("models")
    WanMotionPipeline(**wan_components()).save_pretrained(root / "wan")
    return root


VIDEO = ("generate", "a car", "--model", "wan", "--height", "16", "--width", "16")
VIDEO += ("--frames", "5", "--steps", "1")


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (("--flow-shift", "0"), "--flow-shift"),
        (("--flow-shift", "-1"), "--flow-shift"),
        (("--flow-shift", "nan"), "--flow-shift"),
        (("--flow-shift", "abc"), "--flow-shift"),
        (("--flow-shift", "5", "--model", "sprites"), "sprites does not support `flow_shift`"),
        (("--scheduler", "ddim"), "dpm++, unipc, euler, heun"),
    ],
)
def test_cli_rejects_invalid_shift_or_scheduler(
    folder: Path, words: tuple[str, ...], line: str
) -> None:
    in_process.assert_refused(folder, line, *in_process.keep_last_model(*VIDEO, *words))


def test_folder_with_earlier_defaults_stays_complete(folder: Path) -> None:
    """Older videos used the scheduler's shift, which their manifest does not record."""
    earlier = ("--guidance", "5", "--negative", "", "--flow-shift", "3")
    words = (*VIDEO, "--out", "earlier")
    assert in_process.run(folder, *words, *earlier).returncode == 0
    refused = ("already exists and was generated with", "Pass --overwrite or a different --out")
    assert_one_line(in_process.run(folder, *words), 2, *refused)
    manifest = folder / "earlier/manifest.jsonl"
    entry = json.loads(manifest.read_text("utf-8"))
    assert entry["settings"].pop("flow_shift") is None
    del entry["version"]
    manifest.write_text(json.dumps(entry) + "\n")
    for options in ((), earlier):
        done = in_process.run(folder, *words, *options, "--json")
        assert json.loads(done.stdout)["skipped"] == 1
    assert_one_line(in_process.run(folder, *words, "--repeat", 2), 2, *refused)
    assert in_process.run(folder, *words, *earlier, "--repeat", 2).returncode == 0
    assert_one_line(in_process.run(folder, *words, "--flow-shift", "8"), 2, *refused)


@pytest.mark.parametrize(("side", "code"), [(16, 0), (960, 2)])
def test_old_14b_videos_with_the_shift_of_i2v_stay_finished(
    folder: Path, side: int, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("demo_t2v.backbones.specs._WAN_1_3B_WIDTH", 0)
    words = (*VIDEO, "--out", f"14b-{side}")
    assert in_process.run(folder, *words, "--flow-shift", 3).returncode == 0
    assert in_process.run(folder, *words).returncode == 2
    manifest = folder / f"14b-{side}/manifest.jsonl"
    entry = json.loads(manifest.read_text("utf-8")) | {"sampling_revision": 1}
    entry["settings"] |= {"height": side, "width": side}  # 3 was never the default at 720p
    del entry["version"]
    manifest.write_text(json.dumps(entry) + "\n")
    words += ("--height", str(side), "--width", str(side))
    done = in_process.run(folder, *words)
    assert (done.returncode, done.stdout) == (code, "")
    assert_one_line(in_process.run(folder, *words, "--repeat", 2), 2, "--flow-shift")


def test_web_ui_has_a_flow_shift_field(folder: Path, tmp_path: Path) -> None:
    """An empty field selects the model's default."""
    session = open_session(InferenceConfig(model=str(folder / "wan"), device="cpu"), tmp_path)
    limits = session.limits
    assert {"flow_shift", "scheduler"}.isdisjoint(limits.hidden)
    base = session.config
    for value, shift, words in ((None, 8.0, ""), (3, None, "--flow-shift 3"), (6.5, 6.5, "6.5")):
        values = limits.get_initial_values(flow_shift=value, scheduler="unipc")
        request = limits.read_form("generate", "a car", "", *values)
        pipeline = session.get_model(None).pipeline
        config = get_model_info(pipeline).resolve_config(request.to_config(base, 1.0))
        assert (
            config.flow_shift
            == get_calls(pipeline).get_pipeline_arguments(config).get("flow_shift")
            == shift
        )
        assert words in request.format_command(base)
        assert ("--flow-shift" in request.format_command(base)) == bool(words)


def test_cached_wan_2_1_i2v_loads_offline(tmp_path: Path) -> None:
    """Its image processor has only a `preprocessor_config.json`."""
    folder = tmp_path / "hub/org/i2v"
    WanImageToVideoMotionPipeline(**wan_image_components("2.1")).save_pretrained(folder)
    names = [file.name for file in (folder / "image_processor").iterdir()]
    assert names == ["preprocessor_config.json"]
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        found = resolve("org/i2v").folder
    with refuse() as address, hub_at(address, tmp_path):
        assert resolve("org/i2v").folder == found
        shutil.rmtree(found / "image_processor")
        with pytest.raises(ConnectionError, match="org/i2v is not cached locally"):
            resolve("org/i2v")


def test_flf2v_works_only_in_python(tmp_path: Path) -> None:
    parts, sizes = wan_image_components("2.1"), {"image_dim": 16, "added_kv_proj_dim": 24}
    parts["transformer"] = wan_transformer(in_channels=12, pos_embed_seq_len=10, **sizes)
    first, last = (Image.new("RGB", (32, 32), color) for color in ("red", "green"))
    options = {"image": first, "last_image": last, "height": 32, "width": 32, "num_frames": 9}
    options |= {"num_inference_steps": 1, "output_type": "latent"}
    pipeline = WanImageToVideoMotionPipeline(**parts)

    def latents(prompt: Any, *seeds: int, **images: Any) -> Any:
        motion = {"motion_prompt": [(0, "rises"), (5, "falls")], "generator": seeded(*seeds)}
        return pipeline(prompt=prompt, **motion, **options | images).frames

    one, other = latents("a car", 0), latents("a car", 1, last_image=first)
    both = latents(["a car", "a car"], 0, 1, last_image=[last, first])
    assert one.shape == (1, 4, 3, 4, 4)
    torch.testing.assert_close(both, torch.cat([one, other]), rtol=0, atol=1e-4)
    pipeline.save_pretrained(tmp_path / "flf2v")
    first.save(tmp_path / "red.png")
    words = ("generate", "a car", "--model", "flf2v", "--image", "red.png")
    in_process.assert_refused(tmp_path, "flf2v interpolates between two images", *words)


def test_missing_scheduler_config_is_reported(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder / "wan", tmp_path / "wan")
    (tmp_path / "wan/scheduler/scheduler_config.json").unlink()
    with pytest.raises(ModelError, match=r"scheduler_config\.json"):
        resolve(str(tmp_path / "wan"))


def test_cli_generates_with_ltx_video_0_9_7(tmp_path: Path) -> None:
    """Covers prompts with and without an image, using a scheduler with dynamic shifting."""
    scheduler = FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True, shift_terminal=0.1)
    parts = ltx_components() | {"scheduler": scheduler}
    LTXConditionMotionPipeline(**parts).save_pretrained(tmp_path / "ltx")
    assert type(DiffusionPipeline.from_pretrained(tmp_path / "ltx")) is LTXConditionPipeline
    Image.new("RGB", (64, 32), "red").save(tmp_path / "red.png")
    rows = ["prompt,motion,image", "a car,0: rises; 9: falls,red.png", "a car,rises,"]
    (tmp_path / "list.csv").write_text("\n".join(rows))
    words = (
        "generate",
        "--prompts",
        "list.csv",
        "--model",
        "ltx",
        "--frames",
        "17",
        "--steps",
        "2",
    )
    done = in_process.run(tmp_path, *words, "--height", "32", "--width", "64", "--json")
    assert done.returncode == 0, done.stderr
    first, second = (
        read_frames(tmp_path / video["file"]) for video in json.loads(done.stdout)["videos"]
    )
    assert first.shape == second.shape == (17, 32, 64, 3)
    assert "sigmas" not in done.stderr  # the diffusers warning is suppressed


@pytest.mark.parametrize(("has_bfloat16", "dtype"), [(True, "bfloat16"), (False, "float16")])
def test_info_reports_the_precision_of_generation_on_a_gpu(
    folder: Path, monkeypatch: pytest.MonkeyPatch, has_bfloat16: bool, dtype: str
) -> None:
    for module in map(import_module, ("demo_t2v.cli.info", "demo_t2v.weights.model")):
        monkeypatch.setattr(module, "resolve_device", lambda *_: ("cuda:0", "float16"))
        monkeypatch.setattr(module, "get_device_name_and_memory", lambda _: ("GPU", 16 << 30))
    monkeypatch.setattr("demo_t2v.weights.model.has_native_bfloat16", lambda _: has_bfloat16)
    done = in_process.run(folder, "info", "--model", "wan", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["dtype"] == dtype
    item_bytes = {part["name"]: part["bytes"] / part["parameters"] for part in report["parts"]}
    assert item_bytes["vae"] == 4
    assert 2 <= item_bytes["transformer"] < 4  # some of its layers may stay in float32
