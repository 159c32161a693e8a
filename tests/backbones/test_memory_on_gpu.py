"""Memory planning on the simulated GPU, which needs a process of its own."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.systems import needs_sparse_files

pytestmark = needs_sparse_files


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("gpu")
    paths = build_python_path(ROOT / "src", ROOT / "tests", ROOT / "scripts/gpu")
    done = subprocess.run(
        [PYTHON, "-m", "helpers.gpu_scenarios", flat_folder],
        cwd=folder,
        env=ENVIRONMENT | {"PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=2 * TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "seen.json").read_bytes())


def test_failed_batch_leaves_only_the_scheduler_state(seen: dict[str, Any]) -> None:
    assert max(seen["leftover_bytes"].values()) <= 2048, seen["leftover_bytes"]


def test_out_of_memory_reduces_later_batches(seen: dict[str, Any]) -> None:
    assert seen["denoised_sizes"] == [2, 1, 1, 1, 1]


def test_decoding_is_retried_frame_by_frame(seen: dict[str, Any]) -> None:
    assert seen["decoded_sizes"].count(1) == 4


def test_decoding_is_retried_with_offloading(seen: dict[str, Any]) -> None:
    assert seen["decoding"] == {"retries": ["model"], "same_frames": True}


def test_unused_models_leave_the_gpu_during_training(seen: dict[str, Any]) -> None:
    assert seen["idle_in_training"] == [[]] * 3
    assert seen["idle_in_distillation"] == [[]] * 4


def test_free_memory_chooses_only_among_plans_with_the_same_output(seen: dict[str, Any]) -> None:
    assert seen["plans"] == {
        "Wan 2.1 1.3B, 12 of 12": "model offload",
        "Wan 2.1 1.3B, 10.75 of 12": "group offload",
        "Wan 2.1 1.3B, 20 of 24": "model offload",
        "Wan 2.1 1.3B, 5 of 12": "sequential offload",
        "Wan 2.2 5B, 22 of 22": "model offload, VAE tiling",
        "Wan 2.2 5B, 12 of 22": "group offload, VAE tiling",
    }


@pytest.mark.parametrize("model", ["wan", "demo"])
def test_out_of_memory_moves_to_the_next_plan(seen: dict[str, Any], model: str) -> None:
    last = "group" if model == "wan" else "sequential"
    assert seen[model] == {"retries": ["model", last], "same_frames": True}


def test_out_of_memory_while_loading_moves_to_the_next_plan(seen: dict[str, Any]) -> None:
    assert seen["loaded_with"] == "model"


def test_model_offload_keeps_one_component_on_the_gpu_with_an_image(seen: dict[str, Any]) -> None:
    assert seen["on_gpu"] == [["vae"], ["transformer"]]


def test_web_and_explain_plan_their_memory(seen: dict[str, Any]) -> None:
    assert seen["web_device"] == "cpu"
    assert "--vae-tiling" in seen["web_command"]
    assert seen["explain"] == [0, 0]


def test_web_ui_restores_the_placement_after_running_out_of_memory(seen: dict[str, Any]) -> None:
    for name, (before, after) in seen["web_recovery"].items():
        assert after == before, name


def test_gpu_without_bfloat16_gets_a_dtype_that_the_model_supports(seen: dict[str, Any]) -> None:
    assert seen["dtypes"] == {
        "Wan": "float16",
        "LTX-2": "float32",
        "DEMO": "float16",
        "LoRA": "fp16",
    }


def test_offloaded_weights_must_fit_in_ram_even_if_they_are_local(seen: dict[str, Any]) -> None:
    assert "only 16.0 GB of RAM and swap is available" in seen["ram"]


@pytest.mark.parametrize("mode", ["model", "sequential", "leaf", "block"])
def test_lora_works_with_offloading(seen: dict[str, Any], mode: str) -> None:
    assert seen["lora_errors"][mode] < 0.01


def test_simulated_gpu_runs_our_lora_layers(seen: dict[str, Any]) -> None:
    has_run, error = seen["lora_layers"]
    assert has_run
    assert error < 0.01


def test_device_map_covers_shared_components(seen: dict[str, Any]) -> None:
    assert seen["shared_vae"] == "pretended"
