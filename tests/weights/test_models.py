"""Model name resolution and the handling of unsupported options."""

import shutil
from pathlib import Path

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.pipelines import changed
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.tiny_networks import without_motion


def test_local_folder_named_sprites_takes_precedence(
    tmp_path: Path, tiny_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sprites").mkdir()
    (tmp_path / "sprites/clip.mp4").touch()
    assert DemoPipeline.from_pretrained("sprites").unet.config.sample_frames == 16
    shutil.copytree(tiny_folder, tmp_path / "sprites", dirs_exist_ok=True)
    assert DemoPipeline.from_pretrained("sprites").unet.config.sample_frames == 4
    assert resolve("sprites").folder == Path("sprites")
    assert resolve("./sprites").defaults.frames == 4


@pytest.fixture
def base(tmp_path: Path) -> DemoPipeline:
    """A model without a motion branch, also saved to the folder `base`."""
    demo = make_sensitive_pipeline()
    pipeline = changed(demo, unet=without_motion(demo.unet), motion_encoder=None)
    pipeline.save_pretrained(tmp_path / "base")
    warn_once.cache_clear()
    return pipeline


@pytest.mark.slow
@pytest.mark.parametrize("way", ["flag", "file", "evaluation", "runner", "pipeline"])
def test_option_without_effect_is_logged_once(
    base: DemoPipeline, tmp_path: Path, caplog: pytest.LogCaptureFixture, way: str
) -> None:
    (tmp_path / "a.yaml").write_text("motion_strength: 2\nmodel: base\n")
    (tmp_path / "protocol.yaml").write_text("name: a\nversion: 1\nprompts: a.csv\n")
    (tmp_path / "a.csv").write_text("id,prompt,motion\n1,a car falls,it rises\n")
    given = ("--model", "base", "--motion-strength", "2")
    match way:
        case "flag":
            done = in_process.run(tmp_path, "generate", "a car falls", "--repeat", "2", *given)
        case "file":
            done = in_process.run(tmp_path, "generate", "a car falls", "--config", "a.yaml")
        case "evaluation":
            done = in_process.run(tmp_path, "evaluate", "protocol.yaml", *given)
        case "runner":
            config = InferenceConfig(device="cpu", motion_strength=2)
            assert (
                len([*Runner(base, config).generate_videos(make_jobs([("1", "a car")], 1, 0))]) == 1
            )
        case _:
            base("a car falls", motion_strength=2, output_type="latent")
    if way in ("flag", "file", "evaluation"):
        assert done.returncode == 0, done.stderr
    assert sum("`motion_strength`" in text for text in caplog.messages) == 1
    levels = [record.levelname for record in caplog.records if "motion prompts" in record.message]
    assert levels == ["WARNING"] * (way == "evaluation")


def test_invalid_size_is_rejected_before_loading_weights(tmp_path: Path, tiny_folder: Path) -> None:
    folder = shutil.copytree(tiny_folder, tmp_path / "model")
    for file in folder.rglob("*.safetensors"):
        file.write_text("damaged")
    line = "`height` must be a multiple of 16, such as 32 or 48, but got 40"
    in_process.assert_refused(
        tmp_path, line, "generate", "a car", "--model", "model", "--height", "40"
    )


def test_resolved_config_is_not_resolved_again(tiny_folder: Path) -> None:
    model = resolve(str(tiny_folder))
    complete = model.resolve_config(InferenceConfig(num_frames=3))
    assert (complete.num_frames, complete.height, complete.negative_prompt) == (3, 32, "")
    changed_size = complete.model_copy(update={"height": 64})
    assert model.resolve_config(changed_size) is changed_size
