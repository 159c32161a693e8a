"""Tests that the training thread waits for the GPU only once per optimizer step."""

import json
import subprocess

import pytest
import yaml

from helpers.datasets import configure
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path
from helpers.reference_packages import needs_references
from helpers.variations import extended

pytestmark = pytest.mark.slow

ONE_WAIT = {"base.py: mean_across_ranks": 1}
SHARED = {"num_steps": 3, "log_interval": 3, "num_frames": 2, "gradient_checkpointing": True}
RECIPE = {"batch_size": 4, "gradient_accumulation": 2, "freeze_unet": True, "latents": None}
RECIPE |= {"sample_latents": True, "p_zero_motion": 0.5, "flow_resolution": 8}


def count_waits(world, folder, runs, *python_path):
    """Return the waits of the training thread in one step of each run."""
    configure(world, folder)
    defaults = yaml.safe_load((folder / "train.yaml").read_text("utf-8")) | SHARED
    for name, keys in runs.items():
        text = yaml.safe_dump(defaults | {"log_dir": name} | keys)
        (folder / f"{name}.yaml").write_text(text, "utf-8")
    path = build_python_path(ROOT / "src", ROOT / "tests", ROOT / "scripts/gpu", *python_path)
    done = subprocess.run(
        [PYTHON, "-m", "helpers.training_waits", *(f"{name}.yaml" for name in runs)],
        cwd=folder,
        env=ENVIRONMENT | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    waits = json.loads(done.stdout.splitlines()[-1])
    return {name: threads["training"] for name, threads in waits.items()}


@pytest.mark.parametrize("name", ["recipe", extended("lora"), extended("distillation")])
def test_run_waits_once_per_step(world, flat_folder, tmp_path, name):
    lora = dict.fromkeys(("base", "autoencoder", "clip"), str(flat_folder))
    lora |= {"model": {}, "lora": {"target": "all"}, "mixed_precision": "fp16"}
    lora |= {"text_motion_weight": 0, "regularization_weight": 0}
    distillation = lora | {"lora": None, "mixed_precision": "no", "guidance_scale": 1}
    distillation |= {"num_inference_steps": 1, "distillation": {"solver_steps": 1, "p_real": 1}}
    runs = {"recipe": RECIPE, "lora": lora, "distillation": distillation}
    assert count_waits(world, tmp_path, {name: runs[name]}) == {name: ONE_WAIT}


@needs_references
@pytest.mark.extended
def test_raft_adds_no_wait(world, tmp_path):
    runs = {"raft": {"flow": "raft", "batch_size": 1, "p_zero": 0, "raft_weights": "raft.pth"}}
    torchvision = ROOT / "tests/helpers/torchvision_on_cpu"
    program = "import torch; from torchvision.models.optical_flow import raft_small; "
    program += "torch.save(raft_small().state_dict(), 'raft.pth')"
    environment = ENVIRONMENT | {"PYTHONPATH": build_python_path(torchvision)}
    subprocess.run([PYTHON, "-c", program], cwd=tmp_path, env=environment, check=True)
    assert count_waits(world, tmp_path, runs, torchvision) == {"raft": ONE_WAIT}
