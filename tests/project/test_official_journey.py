"""Chain the commands from each source of the official model, on small files in the real layouts.

Commands that the CLI prints are run as printed, and must load the model that was trained.
"""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from demo_t2v.core.shell import split_command
from demo_t2v.inference import model_loading
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.fingerprint import get_cache_root
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.tasks.denoiser import DenoiserTask
from helpers import in_process
from helpers.diffusers_folder import write_modelscope_folder
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import differ
from helpers.program import ROOT
from helpers.shallow_layout import use_shallow_unet, write_repositories

VIDEO = "--height 64 --width 64 --frames 2 --steps 1"
SHORT = (
    "resolution=64 num_frames=2 num_inference_steps=1 warmup_steps=0 p_zero=0 tensorboard=off "
    "train_dataset.split_videos=false"
)
FINE_TUNE = """
task: denoiser
log_dir: runs/tuned
train_dataset: {type: folder, folder: clips, sample_fps: 8}
num_steps: 1
batch_size: 1
lr: 1.0e-3
ema_decay: null
"""
BENCHMARK = "{name: mine, version: 1, prompts: prompts.txt, repeats: 1, num_frames: 4, fps: 8}"


@torch.no_grad()
def predict(pipeline: DemoPipeline) -> Tensor:
    """Return the outputs of the text encoders, the UNet and the VAE as one vector."""
    latents = torch.randn(1, 4, 2, 8, 8, generator=torch.Generator().manual_seed(0))
    text, _ = pipeline.encode_prompt(["a frog jumps"])
    noise = pipeline.unet.eval()(latents, torch.tensor([500]), text.content, text.motion).sample
    outputs = (noise, text.content, text.motion, pipeline.vae.decode(latents[:, :, 0]).sample)
    return torch.cat([output.flatten() for output in outputs if output is not None])


class Journey:
    """Runs commands, and records the predictions of the models that they train and load."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        self.log = caplog
        export = DenoiserTask.export
        load = model_loading.load_runner

        def record_trained(task: DenoiserTask, folder: Path) -> None:
            export(task, folder)
            self.trained = predict(task.build_pipeline())

        def record_loaded(*arguments: Any, **options: Any) -> Runner:
            runner = load(*arguments, **options)
            assert (runner.config.height, runner.config.width) == (64, 64)
            self.frames = runner.config.num_frames
            self.loaded = predict(runner.pipeline)
            return runner

        monkeypatch.setattr(DenoiserTask, "export", record_trained)
        monkeypatch.setattr(model_loading, "load_runner", record_loaded)

    def run(self, command: str, code: int = 0) -> str:
        self.log.clear()
        self.loaded = None
        cached = set(get_cache_root().glob("*/model_index.json"))
        done = in_process.run(Path.cwd(), *split_command(command))
        self.messages = self.log.text + done.stderr
        print(f"$ demo-t2v {command}\n{self.messages}")
        assert done.returncode == code, done.stderr
        self.check_conversions_were_announced(cached)
        return self.messages

    def check_conversions_were_announced(self, cached: set[Path]) -> None:
        added = set(get_cache_root().glob("*/model_index.json")) - cached
        announced = re.findall(r"Converting the weights of .* to (.*) \(", self.messages)
        assert sorted(announced) == sorted(str(file.parent) for file in added)

    def find_printed(self, pattern: str) -> str:
        (found,) = re.findall(pattern, self.messages)
        return found

    def check_loads_trained_model(self, command: str) -> None:
        self.run(command)
        assert self.frames == 2
        torch.testing.assert_close(self.loaded, self.trained, rtol=1e-4, atol=1e-4)

    def follow_generate_command(self) -> None:
        self.check_loads_trained_model(self.find_printed("To generate a video, run: demo-t2v (.*)"))

    def obtain(self, source: str) -> None:
        self.model = source
        self.run("data sprites --clips 1 --out clips")
        if source == "Ryan-PR/DEMO":
            self.run(f"generate frog --model {source}", code=2)
            self.run(self.find_printed("`demo-t2v (.*?)`"))
            return
        self.run(f"download {'demo' if source == 'models/demo' else 'base'} --to models")
        if source == "diffusers":
            write_modelscope_folder(Path("models/modelscopet2v"), Path("ms-1.7b"))
            self.run("train --clips clips --model ms-1.7b", code=2)
            self.model = self.find_printed(r"`demo-t2v convert \S+ (.*?)`")
            self.run(self.find_printed("`demo-t2v (.*?)`"))
        if source == "workspace":
            for folder in ("configs", "ds_configs"):
                shutil.copytree(ROOT / folder, folder)
            self.run(
                f"train --config configs/t2v_train_deepspeed.yaml {SHORT} deepspeed_config=null "
                "flow=lucas_kanade num_steps=4 batch_size=1 gradient_accumulation=1 "
                "stop_grad_index=0 train_dataset.csv_path=clips/captions.csv "
                "train_dataset.video_folder=clips/videos"
            )
            self.follow_generate_command()

    def generate(self) -> None:
        self.run(f"generate frog --model {self.model} {VIDEO}")
        self.original = self.loaded

    def train_lora(self, overrides: str = "") -> None:
        options = f"{SHORT} num_steps=1 lr=0.01 lr_schedule=constant preview_prompts=[] {overrides}"
        self.run(f"train --clips clips --model {self.model} --name mine {options}")

    def resume_lora(self) -> None:
        before = self.trained
        header = Path("runs/mine.yaml").read_text("utf-8").splitlines()[0]
        command = header.removeprefix("# demo-t2v ")
        assert "Resuming after step 1 of 2" in self.run(f"{command} num_steps=2")
        assert differ(self.trained, before)

    def generate_with_lora(self) -> None:
        self.follow_generate_command()
        assert differ(self.loaded, self.original)

    def fine_tune(self) -> None:
        Path("tune.yaml").write_text(FINE_TUNE, "utf-8")
        self.run(f"train --config tune.yaml base={self.model} {SHORT}")
        self.follow_generate_command()

    def export(self) -> None:
        command = "convert runs/tuned models/mine --official"
        if Path("runs/tuned/final/motion_encoder").is_dir():
            self.run(command, code=2)
            command += " " + self.find_printed("`(--clip .*)`")
        assert "not exported" not in self.run(command)

    def load_export(self) -> None:
        self.check_loads_trained_model(f"generate frog --model models/mine {VIDEO}")

    def evaluate(self) -> None:
        Path("prompts.txt").write_text("a frog jumps\n", "utf-8")
        Path("mine.yaml").write_text(BENCHMARK, "utf-8")
        self.run("evaluate mine.yaml --model models/mine --out scores height=64 width=64 steps=1")
        torch.testing.assert_close(self.loaded, self.trained, rtol=1e-4, atol=1e-4)
        (results,) = Path("scores").glob("*.json")
        assert json.loads(results.read_text("utf-8"))["metrics"]


@pytest.fixture
def journey(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> Iterator[Journey]:
    """A journey that starts in an empty folder, with the official files on a mock Hub."""
    if not request.node.get_closest_marker("extended"):
        use_shallow_unet(monkeypatch)
    write_repositories(tmp_path / "hub")
    monkeypatch.chdir(tmp_path)
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        yield Journey(monkeypatch, caplog)


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "models/demo",
        pytest.param("models/modelscopet2v", marks=pytest.mark.extended),
        pytest.param("Ryan-PR/DEMO", marks=pytest.mark.extended),
        pytest.param("diffusers", marks=pytest.mark.extended),
        pytest.param("workspace", marks=pytest.mark.extended),
    ],
)
def test_journey_from_download_to_evaluation(journey: Journey, source: str) -> None:
    journey.obtain(source)
    journey.generate()
    journey.train_lora()
    journey.resume_lora()
    journey.generate_with_lora()
    journey.fine_tune()
    journey.export()
    journey.load_export()
    journey.evaluate()


@pytest.mark.extended
def test_lora_with_an_added_branch_loads_by_every_printed_route(journey: Journey) -> None:
    journey.obtain("models/modelscopet2v")
    journey.train_lora("model.motion=true")
    config = Path("runs/mine.yaml")  # version 0.9 added the branch without this key
    config.write_text(config.read_text("utf-8").replace("motion: true", "{}"), "utf-8")
    journey.resume_lora()
    convert = journey.find_printed("`demo-t2v (convert .*?)`")
    journey.follow_generate_command()
    generate = f"generate frog --lora runs/mine/final {VIDEO} --model"
    assert convert in journey.run(f"{generate} models/modelscopet2v", code=2)
    journey.run(convert)
    journey.check_loads_trained_model(f"{generate} OUT")


@pytest.mark.extended
def test_lora_run_without_a_branch_is_a_model_after_the_cache_is_deleted(journey: Journey) -> None:
    journey.obtain("models/modelscopet2v")
    journey.train_lora()
    shutil.rmtree(get_cache_root())
    assert "Pass its run folder" in journey.run("convert runs/mine/final x --official", code=2)
    journey.run("convert runs/mine models/mine --official")
    journey.load_export()
    journey.model = "runs/mine model.motion=true"  # the regularization loss needs the image tower
    journey.fine_tune()
