"""A fix of the sampling outdates only the videos of earlier releases that it changes."""

import json
from pathlib import Path
from typing import Any

from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_prompt_jobs
from demo_t2v.inference.records import RECORD_VERSION
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.upgrades import had_other_experts, was_corrected
from helpers.backbone_runs import save_wan, wide_transformer
from helpers.community_files import save_lora
from helpers.sensitive_model import save_sensitive_model
from helpers.tiny_ltx2 import save_ltx2


def edit_scheduler(model: Path, **changes: Any) -> None:
    file = model / "scheduler/scheduler_config.json"
    file.write_text(json.dumps(json.loads(file.read_bytes()) | changes), "utf-8")


def is_outdated(model: Path, version: int, **options: Any) -> bool:
    """Return True if a fix has changed the video since the record version `version`."""
    config = InferenceConfig(model=str(model), **options)
    request = resolve_request(config, make_prompt_jobs("a car", config))
    (job,) = request.jobs
    record = request.make_record(job)
    assert record["version"] == RECORD_VERSION
    assert not was_corrected(record, request, job)
    record["version"] = version
    record.pop("lora_experts", None)
    return was_corrected(record, request, job) or had_other_experts(record, request)


def test_wan_videos_from_before_0_7_are_outdated_only_with_a_lora(tmp_path: Path) -> None:
    model, file = save_wan(tmp_path / "wan", experts=1), tmp_path / "style.safetensors"
    save_lora(file, wide_transformer(), 0, layout="lightx2v", alpha=2.0)
    assert is_outdated(model, 2, lora=str(file))
    assert not is_outdated(model, 2)
    assert not is_outdated(model, 3, lora=str(file))


def test_only_a_newly_recognized_expert_outdates_a_lora(tmp_path: Path) -> None:
    model = save_wan(tmp_path / "wan")
    upper, noise, style = (
        save_lora(tmp_path / f"{name}.safetensors", wide_transformer())
        for name in ("a_LOW", "a_low_noise", "high_contrast")
    )
    assert is_outdated(model, 4, lora=upper)
    assert not is_outdated(model, 4, lora=upper, lora_expert="low")
    assert not is_outdated(model, 4, lora=[noise, style])
    assert not is_outdated(save_wan(tmp_path / "single", experts=1), 4, lora=upper)


def test_only_an_abbreviated_expert_outdates_a_lora_of_0_30(tmp_path: Path) -> None:
    model = save_wan(tmp_path / "wan")
    for name, expected in (("a_HN", True), ("a_lonoise", True), ("a_HighNoise", False)):
        file = save_lora(tmp_path / f"{name}.safetensors", wide_transformer())
        assert is_outdated(model, 5, lora=file) == expected
        assert not is_outdated(model, 5, lora=file, lora_expert="both")


def test_only_a_checkpoint_with_another_expert_outdates_a_lora_of_0_31(tmp_path: Path) -> None:
    model = save_wan(tmp_path / "wan")
    for names, expected in (
        ("ink_low ink_high-step00001000", True),
        ("a_high_noise/checkpoint-5/weights", True),
        ("ink_low-000003 ink_high-000012 a_HN-step00001000 b_low_noise/epoch-4 hat", False),
    ):
        files = [
            save_lora(tmp_path / f"{n}.safetensors", wide_transformer()) for n in names.split()
        ]
        assert is_outdated(model, 6, lora=files) == expected
        assert is_outdated(model, 5, lora=files)
        assert not is_outdated(model, 6, lora=files, lora_expert=["low"] * len(files))


def test_only_an_input_image_outdates_an_ltx2_video_of_0_29(tmp_path: Path) -> None:
    model = save_ltx2(tmp_path / "model")
    Image.new("RGB", (64, 64)).save(tmp_path / "a.png")
    assert is_outdated(model, 4, image=str(tmp_path / "a.png"))
    assert not is_outdated(model, 4)


def test_only_a_chosen_scheduler_outdates_a_model_with_leading_spacing(tmp_path: Path) -> None:
    model = save_sensitive_model(tmp_path)
    edit_scheduler(model, timestep_spacing="leading")
    assert is_outdated(model, 2, scheduler="euler")
    assert not is_outdated(model, 2)


def test_only_another_scale_of_the_low_noise_expert_outdates_a_video(tmp_path: Path) -> None:
    model = save_wan(tmp_path)
    assert is_outdated(model, 3, motion_prompt="falls", motion_guidance_scale=6.0)
    assert is_outdated(model, 3, guidance_interval=(0.5, 1.0))
    assert not is_outdated(model, 3, guidance_interval=(0.5, 1.0), guidance_scale=5.0)
    assert not is_outdated(model, 3)


def test_only_cfg_and_unseeded_noise_outdate_a_distilled_ltx2(tmp_path: Path) -> None:
    model = save_ltx2(tmp_path, distilled=True)
    assert is_outdated(model, 3, guidance_scale=2.0)
    assert not is_outdated(model, 3, guidance_scale=2.0, num_inference_steps=20)
    assert not is_outdated(model, 3)
    edit_scheduler(model, stochastic_sampling=True)
    assert is_outdated(model, 3)
