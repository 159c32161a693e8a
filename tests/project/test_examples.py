"""The standalone examples work, and match the pipeline and the trainer bit for bit."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from diffusers import WanPipeline

from demo_t2v.config import load
from demo_t2v.data.video import read_video
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.tasks import make_task
from helpers.program import PYTHON, ROOT, run
from helpers.tiny_video_models import wan_components

sys.path.append(str(ROOT / "examples"))
import generate
import make_backward_clips
import train
import train_wan_lora

TRAINING = {
    "task": "denoiser",
    "base": "sprites-base",
    "train_dataset": {"type": "sprites", "clips": 64},
    "num_steps": 1,
    "batch_size": 4,
    "lr": 5e-4,
    "p_zero": 0.5,
    "regularization_weight": 0,
    "resolution": 64,
    "model": {"motion": True},
}


@pytest.mark.slow
def test_generate(tmp_path: Path) -> None:
    latents = generate.main(tmp_path / "frog.mp4")
    assert (tmp_path / "frog.mp4").stat().st_size > 1000
    pipe = DemoPipeline.from_pretrained("sprites", dtype=torch.float32)
    seed = torch.Generator().manual_seed(generate.SEED)
    options = {"motion_prompt": generate.MOTION, "generator": seed, "output_type": "latent"}
    assert torch.equal(latents, pipe(generate.CONTENT, **options).frames)


@pytest.mark.extended
def test_backward_clips_face_right_and_travel_left(tmp_path, monkeypatch):
    monkeypatch.setattr(make_backward_clips, "CAPTIONS", make_backward_clips.CAPTIONS[:1])
    make_backward_clips.main(tmp_path)
    found = classify_toys(read_video(tmp_path / "0.mp4")[0])
    assert found.figure == "dog"
    assert found.track.x[0] > found.track.x[8] > found.track.x[-1]
    assert (found.track.width * compute_track("dog", [ActionSegment("walk")]).width > 0).all()
    assert (tmp_path / "0.txt").read_text(encoding="utf-8") == "a dog walks in the park"


@pytest.mark.slow
def test_train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    task = make_task(
        resolve_models(load(AnyTrainConfig, None, (), TRAINING | {"log_dir": tmp_path}))
    )
    batch = task.batch(range(4))
    ids, prompted = batch.content_ids, batch.has_motion_prompt
    loss, terms = train.demo_loss(
        batch.latents, batch.flow, ids, prompted, batch.noise, batch.timesteps
    )
    assert (loss, terms) == task.loss(batch)
    monkeypatch.setattr(train, "STEPS", 2)
    monkeypatch.setattr(train, "BATCH_SIZE", 2)
    train.main(tmp_path / "mine")
    trained = DemoPipeline.from_pretrained(tmp_path / "mine")
    assert trained.unet.config.motion
    assert trained.config.guidance_scale == 2.5
    assert trained.config.guidance_interval == train.base.config.guidance_interval
    pretrained = DemoPipeline.from_pretrained("sprites").motion_encoder
    torch.testing.assert_close(trained.motion_encoder.state_dict(), pretrained.state_dict())


def test_train_uses_the_latent_shape_of_generation():
    latents, _, _ = train.encode_pair.__wrapped__("frog", "up")
    generated = train.base("a frog", num_inference_steps=1, output_type="latent").frames
    assert latents.shape == generated.shape


def test_train_holds_out_one_direction_per_object():
    assert Counter(name for name, _ in train.PAIRS) == dict.fromkeys(train.OBJECTS, 3)


@pytest.mark.extended
def test_train_runs_on_a_gpu(tmp_path):
    source = (ROOT / "examples/train.py").read_text(encoding="utf-8")
    (tmp_path / "example.py").write_text(source.replace('"cpu"', '"pretended"'), encoding="utf-8")
    program = """if True:
        import sys
        sys.path[:0] = [sys.argv[1], "."]
        from fake_gpu import KIND, install
        install()
        import example
        example.STEPS = example.BATCH_SIZE = 1
        save = example.DemoPipeline.save_pretrained  # simulated tensors cannot be serialized
        example.DemoPipeline.save_pretrained = lambda pipe, folder: save(pipe.to("cpu"), folder)
        assert example.unet.device.type == KIND
        example.main()
    """
    done = run(tmp_path, "-c", program, ROOT / "scripts/gpu", command=(PYTHON,))
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "runs/my-demo/model_index.json").is_file()


@pytest.mark.parametrize(
    ("error", "flow", "video_motion"),
    [
        (torch.zeros(1), 0, 0),
        (torch.arange(4.0).view(4, 1, 1, 1), 3.5, 0),
        # The clean latents are off by sigma per frame, and the mean of sigma^2 is 0.34.
        (torch.arange(3.0).view(3, 1, 1), 5 / 3, 0.34),
    ],
    ids=["perfect", "grows by channel", "grows by frame"],
)
def test_wan_loss_compares_the_frames_of_clean_latents(error, flow, video_motion):
    latents, noise = torch.randn(2, 2, 4, 3, 2, 2, generator=torch.Generator().manual_seed(0))
    sigma = torch.tensor([0.2, 0.8]).view(2, 1, 1, 1, 1)
    losses = train_wan_lora.flow_losses(noise - latents + error, latents, noise, sigma)
    assert [loss.item() for loss in losses] == pytest.approx([flow, video_motion], abs=1e-6)


def test_wan_step_trains_only_the_lora(tmp_path):
    WanPipeline(**wan_components()).save_pretrained(tmp_path)
    dtype = {"default": torch.float32, "text_encoder": torch.bfloat16}  # as in the docstring
    pipe = WanPipeline.from_pretrained(tmp_path, dtype=dtype)
    pipe.transformer.enable_gradient_checkpointing()
    optimizer = train_wan_lora.add_lora(pipe)
    before = {name: weight.clone() for name, weight in pipe.transformer.named_parameters()}
    videos, losses = 2 * torch.rand(2, 3, 5, 16, 16) - 1, []
    for _ in range(3):
        torch.manual_seed(0)
        losses.append(train_wan_lora.train_step(pipe, optimizer, videos, ["a dog", "a car"]))
    assert losses[0] > losses[1] > losses[2]
    after = dict(pipe.transformer.named_parameters())
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert changed == {name for name in before if "lora_" in name}


def test_wan_step_uses_the_text_embeddings_of_generation():
    pipe = WanPipeline(**wan_components())
    pipe.text_encoder.eval()
    embeddings = []
    embedder = pipe.transformer.condition_embedder.text_embedder
    embedder.register_forward_pre_hook(lambda _, inputs: embeddings.append(inputs[0]))
    optimizer = train_wan_lora.add_lora(pipe)
    train_wan_lora.train_step(pipe, optimizer, torch.zeros(1, 3, 5, 16, 16), ["a dog"])
    size = {"height": 16, "width": 16, "num_frames": 5}
    pipe("a dog", **size, num_inference_steps=1, guidance_scale=1, output_type="latent")
    training, generation = embeddings
    torch.testing.assert_close(training, generation)
