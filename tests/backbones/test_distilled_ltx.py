"""Distilled LTX weights and LoRAs get the noise levels and the defaults of their authors."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from diffusers import FlowMatchEulerDiscreteScheduler, LTXConditionPipeline, LTXPipeline
from PIL import Image
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_prompt_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.upgrades import was_corrected
from demo_t2v.weights.checkpoint_defaults import is_distillation_lora
from demo_t2v.weights.resolve import resolve_for_config
from helpers import in_process
from helpers.community_files import save_lora
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_video_models import ltx_components

LEVELS = [1, 0.9937, 0.9875, 0.9812, 0.975, 0.9094, 0.725, 0.4219, 0]
"""From `configs/ltxv-13b-0.9.8-distilled.yaml` in github.com/Lightricks/LTX-Video."""
FILE = "ltxv-2b-0.9.6-distilled.safetensors"
LORA = "ltxv-13b-0.9.7-distilled-lora128.safetensors"
EIGHT_STEPS = {"num_inference_steps": 8, "guidance_scale": 1}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, parts = tmp_path_factory.mktemp("ltx"), ltx_components()
    dynamic = {"use_dynamic_shifting": True, "base_shift": 0.95, "shift_terminal": 0.1}
    for name, kind, options in (
        ("dynamic", LTXPipeline, dynamic),
        ("stochastic", LTXPipeline, {"stochastic_sampling": True}),
        ("condition", LTXConditionPipeline, {"shift": 2.0}),
    ):
        scheduler = FlowMatchEulerDiscreteScheduler(**options)
        kind(**parts | {"scheduler": scheduler}).save_pretrained(folder / name)
    save_file(parts["transformer"].state_dict(), folder / FILE)
    for name in (LORA, "style.safetensors"):
        save_lora(folder / name, parts["transformer"], layout="diffusers")
    Image.new("RGB", (32, 32)).save(folder / "image.png")
    return folder


@pytest.fixture(autouse=True)
def _use_files(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(files)


def make_request(model: str = "dynamic", **options: Any) -> Any:
    config = InferenceConfig(model=model, height=32, width=32, num_frames=9, **options)
    return resolve_request(config, make_prompt_jobs("a dog", config))


def has_fixed_levels(request: Any, loaded: Any = None) -> bool:
    """Generate a video, and return True if its steps went through `LEVELS`."""
    runner = plan_and_load(request.model, request.config, request.jobs, loaded=loaded)
    found = []
    step = FlowMatchEulerDiscreteScheduler.step

    def record(scheduler: Any, *args: Any, **options: Any) -> Any:
        found.append(scheduler.sigmas.tolist())
        return step(scheduler, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FlowMatchEulerDiscreteScheduler, "step", record)
        runner.denoise(request.jobs)
    assert len(found) == request.config.num_inference_steps
    return found[0] == pytest.approx(LEVELS, abs=1e-4)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"transformer": FILE}, True),
        ({"transformer": FILE, "image": "image.png"}, True),
        ({"transformer": FILE, "motion_prompt": "it runs", "guidance_scale": 2}, True),
        ({"transformer": FILE, "model": "condition"}, True),
        ({"lora": LORA, "lora_strength": 0.5, **EIGHT_STEPS}, True),
        ({"transformer": FILE, "num_inference_steps": 3}, False),
        ({"lora": "style.safetensors", **EIGHT_STEPS}, False),
    ],
)
def test_only_distilled_weights_get_the_fixed_levels(options: Any, expected: bool) -> None:
    request = make_request(**options)
    assert has_fixed_levels(request) == expected
    (job,) = request.jobs
    assert was_corrected(request.make_record(job) | {"version": 5}, request, job) == expected


def test_levels_follow_the_lora_of_a_reused_model() -> None:
    loaded: dict[str, Any] = {}
    requests = [make_request(lora=lora, **EIGHT_STEPS) for lora in (None, LORA, None)]
    assert [has_fixed_levels(request, loaded) for request in requests] == [False, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["distilled", "dev"])
def test_ltx2_file_decides_the_schedule_of_the_other_kind_of_model(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    model = save_ltx2(tmp_path / "model", distilled=name == "dev")
    (weights,) = model.glob("transformer/*.safetensors")
    file = shutil.copy(weights, tmp_path / f"ltx-2-19b-{name}.safetensors")
    config = InferenceConfig(model=str(model), transformer=str(file), guidance_scale=2)
    runner = plan_and_load(resolve_for_config(config), config)
    arguments = runner.pipeline.get_call_arguments(runner.config)
    assert ("flow_shift" in arguments, "sigmas" in arguments) == (name == "dev", name != "dev")
    assert "Set --steps to 8" not in caplog.text


def test_stochastic_sampling_still_follows_the_seed() -> None:
    request = make_request("stochastic", transformer=FILE)
    runner = plan_and_load(request.model, request.config, request.jobs)
    assert np.array_equal(*(runner.denoise(request.jobs).latents for _ in range(2)))


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (LORA, True),
        ("ltx-2-19b-distilled-lora-384.safetensors", True),
        ("ltx-2.3-22b-distilled-1.1_lora-dynamic_fro09_avg_rank_111_bf16.safetensors", True),
        ("ltx-2-19b-ic-lora-detailer.safetensors", False),
        ("ink_lora_for_ltx-2-19b-distilled.safetensors", False),
        ("ltx-2-distilled-ink-lora.safetensors", False),
    ],
)
def test_distillation_lora_is_recognized_by_name(name: str, expected: bool) -> None:
    assert is_distillation_lora(Path(name)) == expected


@pytest.mark.parametrize(
    ("options", "expected", "flags"),
    [
        ({}, (8, 1), "--steps 8 --guidance 1."),
        ({"num_inference_steps": 12}, (12, 1), "--guidance 1."),
        ({"lora_strength": 0.5}, (50, 3), None),
    ],
)
def test_distillation_lora_sets_the_defaults_at_strength_1(
    caplog: pytest.LogCaptureFixture, options: Any, expected: Any, flags: str | None
) -> None:
    config = make_request(lora=LORA, **options).config
    assert (config.num_inference_steps, config.guidance_scale) == expected
    messages = [message for message in caplog.messages if "distillation" in message]
    assert messages == [f"{LORA} is a distillation LoRA, so it defaults to {flags}"] * bool(flags)


def test_video_with_the_former_defaults_stays_finished(files: Path, tmp_path: Path) -> None:
    words = ("generate", "a", "--model", "dynamic", "--lora", LORA, "--out", tmp_path)
    words += ("--height", 32, "--width", 32, "--frames", 9)
    assert in_process.run(files, *words).returncode == 0
    manifest = tmp_path / "manifest.jsonl"
    record = json.loads(manifest.read_bytes())
    record["settings"] |= {"num_inference_steps": 50, "guidance_scale": 3.0}
    manifest.write_text(json.dumps(record | {"version": 5}) + "\n", "utf-8")
    assert "0 generated, 1 already existed" in in_process.run(files, *words).stderr
