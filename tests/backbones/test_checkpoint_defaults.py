"""Official checkpoints that differ only in their names get their authors' defaults."""

import json
from pathlib import Path
from typing import Any

import pytest
from diffusers import LTXPipeline, WanImageToVideoPipeline
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.web.served_model import ServedModel
from demo_t2v.weights.checkpoint_defaults import find_checkpoint_defaults, find_dev_defaults
from demo_t2v.weights.resolve import resolve, resolve_for_config
from helpers import in_process
from helpers.tiny_video_models import ltx_components, wan_image_components

LTX = {"_class_name": "LTXConditionPipeline"}
LTX2 = {"_class_name": "LTX2Pipeline"}
I2V = {"_class_name": "WanImageToVideoPipeline"}
DISTILLED = {"num_inference_steps": 8, "guidance_scale": 1}
HD = {"height": 720, "width": 1280}
LTX_DISTILLED = "Lightricks/LTX-Video-0.9.8-13B-distilled"
WAN_480P, WAN_720P = (f"Wan-AI/Wan2.1-I2V-14B-{size}P-Diffusers" for size in (480, 720))


@pytest.mark.parametrize(
    ("index", "model", "file", "expected"),
    [
        # Public names
        (LTX, LTX_DISTILLED, None, DISTILLED),
        (LTX, "Lightricks/LTX-Video", None, None),
        (LTX, "ltx", "ltxv-2b-0.9.6-distilled-04-25.safetensors", DISTILLED),
        (LTX, "ltx", "ltxv-13b-0.9.8-distilled-fp8.safetensors", DISTILLED),
        (LTX, LTX_DISTILLED, "ltxv-13b-0.9.8-dev-fp8.safetensors", None),
        (LTX, LTX_DISTILLED, "ltx-video-2b-v0.9.5.safetensors", None),
        (LTX2, "ltx", "ltx-2.3-22b-distilled-Q6_K.gguf", DISTILLED),
        (LTX2, "ltx", "LTX-2.5-Distilled-Q3_K_M.gguf", DISTILLED),
        (LTX2, "ltx", "ltx-2.3-22b-dev_transformer_only_bf16.safetensors", None),
        (I2V, WAN_720P, None, HD),
        (I2V, WAN_480P, None, None),
        (I2V, WAN_480P, "wan2.1-i2v-14b-720p-Q4_K_M.gguf", HD),
        (I2V, WAN_480P, "Wan2_1-I2V-14B-720P_fp8_e4m3fn.safetensors", HD),
        (I2V, WAN_720P, "wan2.1_i2v_480p_14B_fp16.safetensors", None),
        # Files that say nothing, and parent folders
        (I2V, WAN_720P, "480p/finetune.gguf", HD),
        (LTX, LTX_DISTILLED, "finetune.gguf", DISTILLED),
        (LTX, "distilled/ltx", "distilled/finetune.gguf", None),
        (LTX, "ltx-undistilled", None, None),
        (LTX, "ltx-non-distilled", None, None),
        (LTX, "hub/models--Lightricks--LTX-Video-distilled/snapshots/7c64", None, DISTILLED),
        # Models whose configs decide
        (LTX2, "ltx-2-distilled", None, None),
        ({"_class_name": "WanPipeline"}, "wan-distilled-720p", None, None),
        ({"_class_name": "DemoPipeline"}, "demo-distilled-720p", None, None),
    ],
)
def test_name_selects_the_defaults(index: Any, model: str, file: str | None, expected: Any) -> None:
    found = find_checkpoint_defaults(index, model, Path(file) if file else None)
    assert (found and found.settings) == expected


def test_ltx2_dev_file_overrides_the_defaults_of_a_distilled_model() -> None:
    file, scheduler = Path("ltx-2-19b-dev-fp8.safetensors"), {"base_shift": 0.95}
    found = find_dev_defaults(file, {}, scheduler)
    assert found.settings == {"num_inference_steps": 40, "guidance_scale": 3}
    assert find_dev_defaults(Path("finetune.gguf"), {}, scheduler) is None
    assert find_dev_defaults(file, {}, scheduler | {"use_dynamic_shifting": True}) is None


@pytest.fixture(scope="module")
def distilled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("named") / "ltx-distilled"
    LTXPipeline(**ltx_components()).save_pretrained(folder)
    return folder


def resolve_sampling(model: Path, **options: Any) -> tuple[int, float]:
    config = InferenceConfig(model=str(model), **options)
    resolved = resolve_for_config(config).resolve_config(config)
    return resolved.num_inference_steps, resolved.guidance_scale


def test_typed_settings_and_the_transformer_file_take_precedence(
    distilled: Path, tmp_path: Path, caplog: Any
) -> None:
    save_file(ltx_components()["transformer"].state_dict(), dev := tmp_path / "dev.safetensors")
    assert resolve_sampling(distilled, transformer=str(dev)) == (50, 3)
    assert resolve_sampling(distilled, num_inference_steps=5, guidance_scale=0.0) == (5, 0)
    assert "defaults to" not in caplog.text
    assert resolve_sampling(distilled, guidance_scale=2.0) == (8, 2)
    assert "ltx-distilled is named as distilled, so it defaults to --steps 8." in caplog.text


def test_720p_model_gets_its_size_and_flow_shift(tmp_path: Path) -> None:
    pipeline = WanImageToVideoPipeline(**wan_image_components("2.1"))
    pipeline.scheduler.register_to_config(flow_shift=3.0, shift=3.0)
    pipeline.save_pretrained(tmp_path / "Wan2.1-I2V-14B-720P")
    config = resolve(str(tmp_path / "Wan2.1-I2V-14B-720P")).resolve_config(InferenceConfig())
    assert (config.height, config.width, config.flow_shift) == (720, 1280, 5)


def test_web_form_starts_with_the_recognized_defaults(distilled: Path) -> None:
    model = resolve(str(distilled))
    served = ServedModel.from_pipeline(model.load("cpu"), model, InferenceConfig())
    assert served.limits.get_defaults().items() >= DISTILLED.items()


@pytest.mark.parametrize(
    ("version", "steps", "is_finished"), [(4, 50, True), (4, 20, False), (5, 50, False)]
)
def test_only_videos_with_the_former_defaults_stay_finished(
    distilled: Path, tmp_path: Path, version: int, steps: int, is_finished: bool
) -> None:
    words = ("generate", "a", "--model", distilled, "--height", 32, "--width", 32, "--frames", 9)
    words += ("--out", "videos")
    assert in_process.run(tmp_path, *words).returncode == 0
    manifest = tmp_path / "videos/manifest.jsonl"
    record = json.loads(manifest.read_bytes())
    assert record["settings"].items() >= DISTILLED.items()
    record["settings"] |= {"num_inference_steps": steps, "guidance_scale": 3.0}
    manifest.write_text(json.dumps(record | {"version": version}) + "\n", "utf-8")
    again = in_process.run(tmp_path, *words)
    assert ("0 generated, 1 already existed" in again.stderr) == is_finished
    assert again.returncode == (0 if is_finished else 2)
    assert in_process.run(tmp_path, *words, "--repeat", 2).returncode == 2
    assert in_process.run(tmp_path, *words, "--steps", 8).returncode == 2
