"""Tests for the global RNG during training, which controls dropout and VAE sampling."""

import json
import subprocess
from pathlib import Path

from helpers.program import ENVIRONMENT, ROOT, TIMEOUT, free_port
from helpers.systems import needs_launcher
from helpers.tiny_training import TORCHRUN

RECORD_RANDOM_NUMBERS = """
import json, sys, torch
from pathlib import Path
sys.path.append(".")
from demo_t2v.core.launch import exit_process, get_rank
from demo_t2v.training.trainer import train
from helpers.tiny_task import TinyTask
from helpers.tiny_training import config

class Recording(TinyTask):
    def loss(self, batch):
        key = f"{self.config.seed} {batch[0].tolist()}"
        numbers.setdefault(key, torch.rand(()).item())  # the probe repeats a batch
        return super().loss(batch)

numbers = {}
for seed in (0, 1):
    run = config(Path(sys.argv[1], str(seed)), seed=seed, num_steps=3, gradient_accumulation=2)
    list(train(Recording(run), run))
Path(sys.argv[1], f"{get_rank()}.json").write_text(json.dumps([*numbers.values()]), "utf-8")
exit_process(0)
"""


@needs_launcher
def test_each_seed_rank_step_and_micro_batch_has_its_own_random_numbers(tmp_path: Path) -> None:
    script = tmp_path / "record.py"
    script.write_text(RECORD_RANDOM_NUMBERS, "utf-8")
    done = subprocess.run(
        [*TORCHRUN, str(free_port()), script, tmp_path],
        cwd=ROOT / "tests", env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    first, second = (json.loads(file.read_text("utf-8")) for file in tmp_path.glob("?.json"))
    assert len({*first, *second}) == 2 * 2 * 3 * 2
