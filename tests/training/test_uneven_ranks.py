"""All ranks must run the same layers, forward and backward, whatever their batches hold."""

import pytest
import torch
from diffusers import DDPMScheduler
from PIL import Image

from demo_t2v.config import load
from demo_t2v.losses.objective import DenoiserBatch, DenoiserOutput, Objective
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.tasks import distillation
from demo_t2v.training.trainer import train
from helpers.datasets import configure
from helpers.numbered_videos import picture, write_numbered
from helpers.stages import prepared_task
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_training import SMALL_BUCKET, zero
from helpers.training_jobs import Job, impose_kinds, launch_jobs


@pytest.mark.parametrize(("frames", "is_prompted"), [(2, False), (1, True)])
def test_unused_attention_maps_get_zero_gradients(frames, is_prompted):
    latents, ids = torch.rand(1, 4, frames, 4, 4), torch.zeros(1, dtype=torch.long)
    flow = torch.rand(1, frames - 1, 2, 8, 8)
    batch = DenoiserBatch(latents, latents, ids, ids, ids, torch.tensor([is_prompted]), flow=flow)
    attention = torch.rand(1, 4, 4, frames, requires_grad=True)
    objective = Objective(DDPMScheduler(), text_motion_weight=0.1)
    loss, _ = objective(batch, latents, DenoiserOutput(latents, (attention,)))
    loss.backward()
    assert loss == 0
    assert not attention.grad.any()


def make_config(folder, model, overrides):
    """Configure one step on four videos and a photo."""
    clips = folder / "clips"
    clips.mkdir()
    Image.fromarray(picture(0)).save(clips / "0.png")
    for number in range(5):
        (clips / f"{number}.txt").write_text("a frog jumps")
        if number:
            write_numbered(clips / f"{number}.mp4", 3, 8)
    keys = {"task": "denoiser", "base": model, "log_dir": folder / "run"}
    keys["train_dataset"] = {"type": "folder", "folder": clips, "sample_fps": 8}
    shared = "resolution=32 num_frames=2 num_steps=1 batch_size=2 lr=1e-3 num_inference_steps=1 "
    shared += "regularization_weight=0 text_motion_weight=0 ema_decay=null log_interval=1"
    return resolve_models(load(AnyTrainConfig, None, [*shared.split(), *overrides], keys))


def test_distillation_runs_the_motion_layers_at_strength_zero(tmp_path, flat_folder, monkeypatch):
    options = "distillation={motion_strength: [0, 0], p_motion_strength: 1, solver_steps: 1}"
    task = prepared_task(make_config(tmp_path, flat_folder, [options, "guidance_scale=1"]))
    monkeypatch.setattr(distillation, "get_world_size", lambda: 2)
    task.loss(task.batch(range(2)))[0].backward()
    for weight in task.unet.mid_block.motion_attentions.parameters():
        assert not weight.grad.any()


@pytest.mark.extended
def test_zero3_validates_a_photo_next_to_a_video(tmp_path, flat_folder):
    """At this resolution, the feed-forward layers split only the video into chunks."""
    pytest.importorskip("deepspeed")
    file = zero(tmp_path, zero_optimization={"stage": 3, **SMALL_BUCKET})
    overrides = ["validation_clips=4", "resolution=96", "freeze_unet=true"]
    job = Job(make_config(tmp_path, flat_folder, [*overrides, f"deepspeed_config={file}"]))
    launch_jobs(tmp_path, [job], processes=2)
    assert "validation_loss" in job.read_outcomes()[0]["records"][0]


KINDS = (
    *("unprompted", "video"),
    *("video", "still"),
    *("still", "still"),
    *("unprompted", "unprompted"),
    *("still", "unprompted"),
)
"""The samples of ranks 0 and 1 in five steps."""


@needs_deepspeed
@needs_launcher
@pytest.mark.slow
@pytest.mark.parametrize(
    "engines",
    [("ddp", "zero3"), pytest.param(("fsdp", "zero2"), marks=pytest.mark.extended)],
    ids="-".join,
)
def test_ranks_with_stills_or_without_motion_prompts_match_one_process(world, tmp_path, engines):
    def configure_run(name, *overrides):
        folder = tmp_path / name
        folder.mkdir()
        if name.startswith("zero"):
            file = zero(folder, zero_optimization={"stage": int(name[-1]), **SMALL_BUCKET})
            overrides += (f"deepspeed_config={file}",)
        shared = "num_steps=5 num_frames=2 latents=null ema_decay=null model.dropout=0 lr=1e-5"
        return configure(world, folder, "sprites", *shared.split(), *overrides)

    jobs = [Job(configure_run(name, f"fsdp={name == 'fsdp'}"), kinds=KINDS) for name in engines]
    launch_jobs(tmp_path, jobs, processes=2)
    task = prepared_task(configure_run("alone", "gradient_accumulation=2"))
    impose_kinds(task, KINDS)
    expected = list(train(task, task.config))
    assert [bool(record["text_motion"]) for record in expected] == [True, True, False, False, False]
    for job in jobs:
        for record, alone in zip(job.read_outcomes()[0]["records"], expected, strict=True):
            for name in ("skipped", "diffusion", "video_motion", "text_motion", "regularization"):
                assert record[name] == pytest.approx(alone[name], abs=1e-2), (job.config, name)
            assert record["grad_norm"] == pytest.approx(alone["grad_norm"], rel=0.1), job.config
