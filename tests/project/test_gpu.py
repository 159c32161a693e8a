"""Tests that the CLI produces the same results on a simulated GPU as on the CPU."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from PIL import Image
from yaml import safe_dump

from demo_t2v.inference.runner import Runner
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanMotionPipeline
from demo_t2v.weights.memory import OVERHEAD, RESERVE
from helpers import in_process, loras
from helpers.numbered_videos import write_numbered
from helpers.program import ENVIRONMENT, ON_GPU, PYTHON, ROOT, TIMEOUT, build_python_path, run
from helpers.stages import AUTOENCODER, CLIP, DENOISER, SHARED
from helpers.systems import link_or_copy, needs_sparse_files
from helpers.tiny_video_models import ltx_components, wan_components
from helpers.variations import extended


def frames(folder: Path) -> NDArray[np.float64]:
    """Load the frames of all videos, which are stored as folders of PNG files."""
    files = sorted(folder.rglob("[0-9]*.png"))
    return np.stack([np.asarray(Image.open(file), float) for file in files])


def test_simulated_gpu_raises_the_errors_of_a_real_one(tmp_path: Path) -> None:
    """Without these errors, the other tests would pass for tensors on the wrong device."""
    program = """if True:
        import sys, torch, unittest
        sys.path.insert(0, sys.argv[1])
        from fake_gpu import KIND, gpu, install
        install(total_memory=4096)
        gpu.has_float64 = False
        raises = unittest.TestCase().assertRaisesRegex
        ones = torch.ones(2, device=KIND)
        assert (ones * torch.tensor(3)).tolist() == [3, 3]
        with raises(RuntimeError, "same device"):
            torch.cat([ones, torch.ones(2)])
        with raises(RuntimeError, "for generator"):
            torch.randn(2, device=KIND, generator=torch.Generator())
        with raises(TypeError, "float64"):
            ones.double()
        with raises(torch.OutOfMemoryError, "4096 bytes"):
            ones.repeat(512)
    """
    done = run(tmp_path, "-c", program, ROOT / "scripts/gpu", command=(PYTHON,))
    assert done.returncode == 0, done.stderr


SAVE_LATENTS = """
import sys, torch
sys.path.insert(0, sys.argv.pop(1))
import fake_gpu
from demo_t2v.inference.runner import Runner

def decode(runner, latents, *args, original=Runner._decode_in_chunks, saved=[], **options):
    assert runner.pipeline._execution_device.type == fake_gpu.KIND
    saved.append(latents.cpu())
    torch.save(torch.cat(saved), "latents.pt")
    return original(runner, latents, *args, **options)

Runner._decode_in_chunks = decode
fake_gpu.main()
"""


@pytest.mark.parametrize(
    "words",
    [
        "--steps 2 --frames 6 --motion 0:rises --motion 4:falls --motion-crossfade 2 --cache deep",
        "--steps 16 --content-guidance 2 --motion-guidance 5 --bypass-guidance 1 --cache forecast",
        "--steps 2 --scheduler euler_a --offload model",
        extended("--steps 2 --scheduler dpm++ --offload sequential"),
    ],
)
def test_gpu_videos_match_cpu_videos(place: Path, flat_folder: Path, words: str) -> None:
    """Also compare the latents, since 8-bit frames of a random model hide small differences."""
    (place / "two.txt").write_text("a car falls\na fish grows\n", "utf-8")
    model = "model" if "--cache deep" in words else flat_folder  # that cache skips inner levels
    shared = ("generate", "--prompts", "two.txt", "--model", model, "--format", "png")
    shared += ("--dtype", "float32", *words.split())
    command = (PYTHON, "-c", SAVE_LATENTS, f"{ROOT}/scripts/gpu")
    result = run(place, *shared, "--out", "gpu", command=command)
    assert result.returncode == 0, result.stderr
    on_cpu = ("--out", "cpu", "--device", "cpu", "--offload", "none")
    with patch.object(
        Runner, "_decode_in_chunks", autospec=True, side_effect=Runner._decode_in_chunks
    ) as decode:
        assert in_process.run(place, *shared, *on_cpu).returncode == 0
    expected = torch.cat([call.args[1] for call in decode.call_args_list])
    error = torch.load(place / "latents.pt") - expected
    assert error.norm() < 1e-5 * expected.norm()
    assert np.abs(frames(place / "gpu") - frames(place / "cpu")).max() <= 1


@pytest.mark.extended
@pytest.mark.parametrize("offload", ["model", "sequential"])
def test_compare_exchanges_loras_in_an_offloaded_model(tmp_path: Path, offload: str) -> None:
    loras.make_pipeline().save_pretrained(tmp_path / "model")
    for seed, name in enumerate("ab"):
        loras.make_adapted(seed).save_lora_weights(tmp_path / name)
    shared = ("compare", "a car", "--model", "model", "--vary", "lora=a,none,b", "--frames", 2)
    shared += ("--format", "png", "--dtype", "float32")
    result = run(tmp_path, *shared, "--offload", offload, "--out", "gpu", command=ON_GPU)
    assert result.returncode == 0, result.stderr
    assert in_process.run(tmp_path, *shared, "--device", "cpu", "--out", "cpu").returncode == 0
    assert np.abs(frames(tmp_path / "gpu") - frames(tmp_path / "cpu")).max() <= 1
    assert np.abs(frames(tmp_path / "gpu/lora-a") - frames(tmp_path / "gpu/lora-b")).max() > 1


MODELS = {"autoencoder": "autoencoder/final", "clip": "clip/final", "latents": "latents"}
ON_DEMO = DENOISER | MODELS | {"base": "demo/final", "model": {}}
LARGER = AUTOENCODER["model"] | {
    "down_block_types": ["DownEncoderBlock2D"] * 4,
    "up_block_types": ["UpDecoderBlock2D"] * 4,
    "block_out_channels": [8] * 4,
}
TRAINING_RUNS: dict[str, dict[str, Any]] = {
    "autoencoder": AUTOENCODER,
    "student": {
        "task": "vae_distillation", "teacher": "autoencoder/final", "train": "decoder",
        "resolution": 64,
        "model": LARGER,
    },
    "clip": CLIP,
    "motion_encoder": {"task": "motion_encoder", "clip": "clip/final", "resolution": 8},
    "demo": DENOISER | MODELS | {"model": DENOISER["model"] | {"motion": True}},
    "adapter": ON_DEMO | {
        "lora": {"rank": 2}, "mixed_precision": "bf16", "gradient_checkpointing": True,
    },
    "distilled": ON_DEMO | {
        "distillation": {"solver_steps": 1}, "num_inference_steps": 2, "guidance_scale": 1,
        "text_motion_weight": 0, "regularization_weight": 0,
    },
}  # fmt: skip
"""One run per task and UNet variant. Later runs start from the models of earlier ones, so their
losses also reflect the earlier weight updates.
"""
PATHS = (ROOT / "src", ROOT / "tests", ROOT / "scripts/gpu")
COMMANDS = """
import json, sys
from pathlib import Path
from fake_gpu import install
install()
from demo_t2v.training.data import chunks
from helpers import in_process, stages  # `stages` trains its tokenizer on fewer captions
chunks.CHUNK_SIZE = 5  # same as the `small_chunks` fixture
for words in json.loads(sys.argv[1]):
    done = in_process.run(Path(), *words)
    print(done.stderr, flush=True)
    assert done.returncode == 0, words
"""


@pytest.mark.slow
@pytest.mark.usefixtures("small_chunks")
def test_gpu_training_losses_match_cpu_losses(tmp_path: Path) -> None:
    """All GPU runs share one process, because it is slow to start."""
    commands = []
    for name, stage in TRAINING_RUNS.items():
        steps = {"num_steps": 1, "batch_size": 2, "lr": 1e-3, "warmup_steps": 0}
        config = SHARED | stage | steps | {"log_dir": name, "tensorboard": None}
        (tmp_path / f"{name}.yaml").write_text(safe_dump(config))
        commands.append(("train", "--config", f"../{name}.yaml"))
    write_numbered(tmp_path / "clip.mp4", 8, size=(32, 32))
    word = ("--name", "hop", "--model", "demo/final", "--steps", "1")
    commands.append(("learn-motion", "../clip.mp4", *word))
    for device in ("gpu", "cpu"):
        (tmp_path / device).mkdir()
    on_gpu = subprocess.run(
        [PYTHON, "-c", COMMANDS, json.dumps(commands)],
        cwd=tmp_path / "gpu",
        env=ENVIRONMENT
        | {"PYTHONPATH": build_python_path(ROOT / "src", ROOT / "tests", ROOT / "scripts/gpu")},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert on_gpu.returncode == 0, on_gpu.stdout + on_gpu.stderr
    on_cpu = "".join(in_process.run(tmp_path / "cpu", *words).stderr for words in commands)
    found, expected = (
        [float(loss) for loss in re.findall(r"\b(?:loss|Loss went from) (\S+)", text)]
        for text in (on_gpu.stdout, on_cpu)
    )
    assert len(expected) == len(commands)
    assert found == pytest.approx(expected, rel=1e-2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "offload", [pytest.param("none", marks=pytest.mark.extended), "sequential"]
)
@pytest.mark.parametrize(
    ("pipeline", "components"),
    [(WanMotionPipeline, wan_components), (LTXMotionPipeline, ltx_components)],
)
def test_third_party_backbones_run_on_the_gpu(
    tmp_path: Path, pipeline: Any, components: Any, offload: str
) -> None:
    pipeline(**components()).save_pretrained(tmp_path / "model")
    size = ("--frames", 17, "--height", 32, "--width", 32, "--steps", 1, "--format", "png")
    motions = ("--motion", "0:rises", "--motion", "9:falls", "--offload", offload)
    done = run(tmp_path, "generate", "a car", "--model", "model", *size, *motions, command=ON_GPU)
    assert done.returncode == 0, done.stderr
    assert frames(tmp_path / "outputs").shape == (17, 32, 32, 3)


def counted(case: str) -> list[dict[str, int]]:
    """Run `scripts/gpu/memory.py` and return its rows, with sizes in bytes."""
    command = [PYTHON, f"{ROOT}/scripts/gpu/memory.py", "--json", case]
    done = subprocess.run(
        command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(rows) >= 3
    return rows


@needs_sparse_files
@pytest.mark.extended
@pytest.mark.parametrize(
    "model",
    [
        "DEMO",
        "Wan 2.1 1.3B",
        "Wan 2.1 14B",
        "LTX-Video",
    ],
)
def test_memory_plan_exceeds_the_simulated_peak_by_at_most_a_third(model: str) -> None:
    for row in counted(model):
        assert row["counted"] <= row["planned"] <= 4 / 3 * row["counted"], row


@needs_sparse_files
@pytest.mark.extended
def test_lora_config_leaves_room_for_kernels_and_fragmentation() -> None:
    for row in counted("training"):
        assert OVERHEAD["gpu"] * row["counted"] + RESERVE["gpu"] < row["planned"], row


@pytest.mark.slow
def test_commands_need_no_float64_on_the_device(place: Path, flat_folder: Path) -> None:
    """Apple's GPUs have no float64."""
    link_or_copy(place / "flat", flat_folder)
    config = {"task": "denoiser", "base": "flat", "log_dir": "run", "num_frames": 4, "lr": 1e-3}
    config |= {"num_steps": 1, "batch_size": 1, "regularization_weight": 0, "tensorboard": None}
    config["train_dataset"] = {"type": "folder", "folder": "outputs", "repeat_frames": True}
    (place / "run.yaml").write_text(safe_dump(config))
    generate = ("generate", "a car", "--model", "flat", "--steps", "2", "--dtype", "float32")
    commands = [
        (
            *generate[:3],
            "model",
            *generate[4:],
            "--motion",
            "0: rises; 2: falls",
            "--cache",
            "deep",
        ),
        *((*generate, "--scheduler", name) for name in ("ddim", "unipc", "euler", "heun")),
        ("explain", *generate[1:]),
        ("train", "--config", "run.yaml"),
        ("evaluate", "videos", "outputs"),
        ("evaluate", "sensitivity", "--model", "flat", "--groups", "2"),
    ]
    program = f"import fake_gpu; fake_gpu.gpu.has_float64 = False{COMMANDS}"
    done = subprocess.run(
        [PYTHON, "-c", program, json.dumps(commands)],
        cwd=place,
        env=ENVIRONMENT | {"PYTHONPATH": build_python_path(*PATHS)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
