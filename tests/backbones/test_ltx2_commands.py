"""LTX-2 in the CLI and the web UI, and the audio track of its videos."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import av
import diffusers
import numpy as np
import pytest
import torch
from diffusers.pipelines.ltx2 import LTX2Vocoder
from diffusers.pipelines.ltx2.utils import DEFAULT_NEGATIVE_PROMPT
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.data.video import Audio, write_video
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.runner import Runner
from demo_t2v.motion_pipelines import LTX2MotionPipeline
from demo_t2v.web.generation import GenerationTask
from demo_t2v.web.served_model import ServedModel
from demo_t2v.weights.memory import read_component_infos
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.program import assert_one_line
from helpers.tiny_ltx2 import save_ltx2

SMALL = ("--frames", 17, "--height", 64, "--width", 64, "--steps", 2)
SETTINGS: dict[str, Any] = {"num_frames": 17, "height": 64, "width": 64, "num_inference_steps": 2}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_ltx2(tmp_path_factory.mktemp("ltx2"))


@pytest.fixture(scope="module")
def runner(model: Path) -> Runner:
    return load_runner(resolve(str(model)), InferenceConfig(model=str(model), **SETTINGS))


def read_audio(file: Path) -> tuple[NDArray[Any], int]:
    """Return the samples (channels, samples) and the sample rate of a file's audio track."""
    with av.open(file) as container:
        samples = [frame.to_ndarray() for frame in container.decode(audio=0)]
        return np.concatenate(samples, axis=1), container.streams.audio[0].rate


@pytest.mark.parametrize("kind", ["mp4", "webm"])
def test_audio_track_keeps_its_timing_and_channels(tmp_path: Path, kind: Any) -> None:
    def beep(rate: int) -> NDArray[np.float32]:
        seconds = np.arange(rate) / rate
        left = 0.5 * np.sin(2 * np.pi * 440 * seconds) * (seconds >= 0.5)
        return np.stack([left, 0 * left]).astype(np.float32)

    frames = np.zeros((24, 32, 32, 3), np.uint8)
    files = [tmp_path / name for name in ("first", "second")]
    for file in files:
        write_video(frames, file, 24, kind, Audio(beep(24_000), 24_000))
    samples, rate = read_audio(files[0])
    assert np.abs(samples[:, :rate] - beep(rate)).mean() < 0.01
    assert files[0].read_bytes() == files[1].read_bytes()
    with av.open(files[0]) as container:
        video = container.streams.video[0]
        assert (video.colorspace, video.color_primaries) == (1, 1)  # BT.709
        assert next(container.decode(video)).time == pytest.approx(0, abs=0.01)


@pytest.mark.parametrize(
    ("version", "distilled", "steps", "guidance"),
    [("2.0", False, 40, 3), ("2.3", False, 30, 3), ("2.3", True, 8, 1)],
)
def test_defaults_match_the_official_settings(
    tmp_path: Path, version: str, distilled: bool, steps: int, guidance: float
) -> None:
    config = resolve(str(save_ltx2(tmp_path, version, distilled))).resolve_config(InferenceConfig())
    assert (config.num_inference_steps, config.guidance_scale) == (steps, guidance)
    assert (config.height, config.width, config.num_frames, config.fps) == (512, 768, 121, 24)
    assert config.negative_prompt == DEFAULT_NEGATIVE_PROMPT


def test_runner_equals_diffusers_bit_for_bit(model: Path, runner: Runner) -> None:
    (video,) = runner.generate_videos([Job("1", "a dog barks", 0, 7)])
    pipeline = diffusers.LTX2Pipeline.from_pretrained(model)
    pipeline.scheduler.register_to_config(base_shift=2.05)  # equal to `max_shift`
    expected = pipeline(
        "a dog barks",
        DEFAULT_NEGATIVE_PROMPT,
        generator=torch.Generator().manual_seed(7),
        output_type="np",
        stg_scale=0.0,  # on LTX-2.0, this pass only adds rounding errors
        audio_stg_scale=0.0,
        **SETTINGS,
    )
    assert np.array_equal(video.frames, (expected.frames[0] * 255).round())
    assert video.audio is not None
    assert np.array_equal(video.audio.samples, expected.audio[0])


def test_eight_unguided_steps_use_the_distilled_schedule(runner: Runner) -> None:
    config = runner.config.model_copy(update={"num_inference_steps": 8, "guidance_scale": 1})
    timesteps: list[float] = []
    with runner.pipeline.transformer.register_forward_pre_hook(
        lambda _module, _args, kwargs: timesteps.extend(kwargs["timestep"].tolist()),
        with_kwargs=True,
    ):
        replace(runner, config=config).denoise([Job("1", "a dog", 0, 0)])
    assert timesteps == pytest.approx([1000, 993.75, 987.5, 981.25, 975, 909.375, 725, 421.875])


@pytest.mark.parametrize(
    ("distilled", "options", "warnings"),
    [
        (True, "--steps 2", 1),
        (True, "--guidance 2", 0),
        (True, "", 0),
        (False, "--steps 2 --guidance 1", 0),
    ],
)
def test_distilled_model_warns_if_it_loses_its_schedule(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, distilled: bool, options: str, warnings: int
) -> None:
    model = save_ltx2(tmp_path / "model", distilled=distilled)
    size = ("--frames", 1, "--height", 64, "--width", 64)
    done = in_process.run(tmp_path, "generate", "a dog", "--model", model, *size, *options.split())
    assert done.returncode == 0, done.stderr
    assert caplog.text.count("distilled for. Set --steps to 8.") == warnings


@pytest.mark.parametrize(("max_memory", "projections"), [(None, 2), (10**10, 4)])
def test_memory_limit_disables_the_text_cache(
    runner: Runner, max_memory: int | None, projections: int
) -> None:
    config = runner.config.model_copy(update={"max_memory": max_memory, "guidance_scale": 1})
    calls: list[None] = []
    layer = runner.pipeline.transformer.transformer_blocks[0].attn2.to_k
    with layer.register_forward_hook(lambda *_: calls.append(None)):
        replace(runner, config=config).denoise([Job("1", "a dog", 0, 0, motion="0: sits; 9: runs")])
    assert len(calls) == projections


def test_generate_writes_audio_and_resumes(tmp_path: Path, model: Path) -> None:
    Image.new("RGB", (64, 64), "red").save(tmp_path / "dog.png")
    command = ("generate", "a dog", "--model", model, "--image", "dog.png", *SMALL)
    command += ("--motion", "0: sleeps", "--motion", "9: barks", "--motion-crossfade", 4)
    done = in_process.run(tmp_path, *command)
    assert done.returncode == 0, done.stderr
    (file,) = tmp_path.glob("outputs/*.mp4")
    samples, rate = read_audio(file)
    assert (len(samples), rate) == (2, 24_000)
    assert samples.shape[1] / rate == pytest.approx(17 / 24, abs=0.05)
    assert samples.any()
    assert in_process.run(tmp_path, *command).returncode == 0
    assert len((tmp_path / "outputs/manifest.jsonl").read_text("utf-8").splitlines()) == 1


def test_grid_keeps_the_audio_of_each_video(tmp_path: Path, model: Path) -> None:
    command = ("grid", "--content", "a dog", "--motion", "0: sits; 9: runs", "--model", model)
    done = in_process.run(tmp_path, *command, *SMALL, "--guidance", 1, "--out", "out")
    assert done.returncode == 0, done.stderr
    (video,) = tmp_path.glob("out/*dog*.mp4")
    assert read_audio(video)[0].any()
    assert (tmp_path / "out/grid.mp4").is_file()
    evaluated = in_process.run(tmp_path, "evaluate", "videos", "out")
    assert evaluated.returncode == 0, evaluated.stderr


def test_format_without_audio_warns(
    tmp_path: Path, model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    command = ("generate", "a dog", "--model", model, "--format", "gif", "--guidance", 1)
    done = in_process.run(tmp_path, *command, *SMALL)
    assert done.returncode == 0
    assert "cannot store the generated audio" in caplog.text
    assert len([*tmp_path.glob("outputs/*.gif")]) == 1


def test_web_ui_writes_audio_and_hides_motion_guidance(tmp_path: Path, runner: Runner) -> None:
    base = InferenceConfig(model=runner.config.model)
    model = ServedModel.from_pipeline(runner.pipeline, resolve(base.model), base)
    form = model.limits
    assert {"motion_guidance_scale", "guidance_interval"} <= {*form.hidden}
    values = form.get_initial_values(guidance_scale=5, motion_guidance_scale=3)
    request = form.read_form("decompose", "a dog", "0: sleeps; 9: barks", *values)
    request = replace(request, options={**request.options, **SETTINGS})
    generation = GenerationTask(model, request, tmp_path, lambda _: None, lambda: False)
    (files,) = generation.run().videos
    assert read_audio(files.mp4)[0].any()


@pytest.fixture
def repository(tmp_path: Path, model: Path) -> type[FolderHub]:
    """Serve LTX-2 as an image-to-video checkpoint with a prompt enhancer."""
    folder = shutil.copytree(model, tmp_path / "repository")
    shutil.copytree(folder / "text_encoder", folder / "prompt_enhancer")
    index = json.loads((folder / "model_index.json").read_text("utf-8"))
    index |= {"_class_name": "LTX2ImageToVideoPipeline", "prompt_enhancer": index["text_encoder"]}
    (folder / "model_index.json").write_text(json.dumps(index))
    return type("Hub", (FolderHub,), {"folder": folder, "sent": []})


def downloaded_weights(repository: type[FolderHub]) -> list[str]:
    return sorted({name for name, _ in repository.sent if name.endswith(".safetensors")})


def test_only_the_required_weights_are_downloaded(
    tmp_path: Path, repository: type[FolderHub]
) -> None:
    with serve(repository) as address, hub_at(address, tmp_path):
        resolve("org/name").load()
        LTX2MotionPipeline.from_pretrained("org/name", prompt_enhancer=None)
    folders = [name.partition("/")[0] for name in downloaded_weights(repository)]
    assert folders == ["audio_vae", "connectors", "text_encoder", "transformer", "vae", "vocoder"]
    with hub_at(address, tmp_path, HF_HUB_OFFLINE="1"):
        assert resolve("org/name").spec.has_audio


def test_duplicate_text_encoder_is_counted_once(model: Path, runner: Runner) -> None:
    expected = runner.pipeline.text_encoder.num_parameters()
    assert read_component_infos(model)["text_encoder"].parameters == expected


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--motion-guidance", 7), "does not support `motion_guidance_scale`. Remove the option"),
        (("--guidance-interval", "0.5-1"), "does not support `guidance_interval`"),
        (("--flow-shift", 5), "does not support `flow_shift`"),
        (("--height", 32), "must be at least 64, but got 32x768"),
        (("--frames", 1, "--fps", 50), "at least 0.04 s long. Increase `num_frames` (1)"),
        (("--frames", 120), "must be a multiple of 8 plus 1, such as 113 or 121"),
    ],
)
def test_invalid_option_is_rejected_before_downloading_weights(
    tmp_path: Path, repository: type[FolderHub], words: tuple[object, ...], message: str
) -> None:
    with serve(repository) as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, "generate", "a dog", "--model", "org/name", *words)
    assert_one_line(done, 2, message)
    assert not downloaded_weights(repository)


def test_server_export_is_refused_before_downloading_weights(
    tmp_path: Path, repository: type[FolderHub]
) -> None:
    with serve(repository) as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, "convert", "org/name", "served", "--for-servers")
    assert_one_line(done, 2, "LTX-2 cannot be exported")
    assert not downloaded_weights(repository)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ("convert", "MODEL", "served", "--for-servers"),
            "LTX-2 cannot be exported because it needs a newer diffusers version",
        ),
        (("explain", "a dog", "--model", "MODEL"), "a DEMO model is required"),
    ],
)
def test_unsupported_commands_are_refused(
    tmp_path: Path, model: Path, words: tuple[str, ...], message: str
) -> None:
    in_process.assert_refused(tmp_path, message, *(model if w == "MODEL" else w for w in words))


def test_old_diffusers_is_rejected_before_downloading_weights(
    tmp_path: Path, repository: type[FolderHub], monkeypatch: pytest.MonkeyPatch
) -> None:
    versions = {"diffusers": "0.37.0.dev0", "transformers": "5.10.1"}
    monkeypatch.setattr("demo_t2v.core.extras.version", versions.get)
    with serve(repository) as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, "generate", "a dog", "--model", "org/name")
    assert_one_line(done, 2, "LTX-2 requires diffusers>=0.42. Run `pip install ")
    assert not downloaded_weights(repository)


def test_distilled_model_keeps_its_schedule_with_cfg(tmp_path: Path) -> None:
    model = save_ltx2(tmp_path / "model", distilled=True)
    config = InferenceConfig(guidance_scale=2, num_frames=1, height=64, width=64)
    runner = load_runner(resolve(str(model)), config)
    runner.denoise([Job("1", "a dog", 0, 0)])
    expected = [1000, 993.75, 987.5, 981.25, 975, 909.375, 725, 421.875]
    assert runner.pipeline.scheduler.timesteps.tolist() == pytest.approx(expected)


def test_video_with_invalid_audio_is_kept_but_fails(model, tmp_path, monkeypatch):
    forward = LTX2Vocoder.forward
    monkeypatch.setattr(LTX2Vocoder, "forward", lambda *args: forward(*args) * np.nan)
    size = ("--height", 64, "--width", 64, "--frames", 9, "--steps", 1)
    done = in_process.run(tmp_path, "generate", "a dog", "--model", model, *size, "--out", "out")
    assert done.returncode == 1
    assert "audio" in done.stderr
    assert len([*tmp_path.glob("out/*.mp4")]) == 1
