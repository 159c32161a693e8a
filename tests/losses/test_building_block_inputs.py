"""The public building blocks compute the right value for unusual input, or report it."""

import pytest
import torch
from diffusers import DDPMScheduler
from peft import LoraConfig, get_peft_model
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode

from demo_t2v.data.clips import CaptionedClip
from demo_t2v.diffusion.guidance import ContentMotionGuidance, make_guidance
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.losses.motion import (
    diffusion_loss,
    regularization_loss,
    text_motion_loss,
    video_motion_loss,
)
from demo_t2v.losses.objective import DenoiserBatch, DenoiserOutput, Objective
from demo_t2v.losses.optical_flow import clip_flow, lucas_kanade
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.text import TextConditioner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.features import make_flow_feature
from helpers.tiny_networks import tiny_unet


@pytest.fixture
def errors():
    """Two clips of two frames, whose squared errors are 1 and 4, and 9 and 16."""
    return torch.tensor([[1.0, 2.0], [3.0, 4.0]]).view(2, 1, 2, 1, 1).expand(2, 3, 2, 4, 2)


@pytest.mark.parametrize(
    ("weights", "expected"),
    [
        (0.5, 3.75),
        (torch.tensor(0.5), 3.75),
        (torch.tensor([0.5]), 3.75),
        (torch.tensor([2.0, 0.0]), 2.5),
        (torch.tensor([2.0, 0.0]).view(2, 1, 1, 1, 1), 2.5),
        (torch.tensor([2.0, 0.0]).view(1, 1, 2, 1, 1), 5.0),
        (torch.tensor([False, True, False, False]).view(2, 1, 2, 1, 1), 1.0),
        (torch.tensor([0.0, 0.0, 0.0, 1.0]).view(2, 1, 2, 1, 1) * torch.eye(4, 2), 1.0),
    ],
)
def test_weights_apply_per_sample_frame_or_pixel(errors, weights, expected, caplog):
    assert diffusion_loss(errors, 0 * errors, weights).item() == pytest.approx(expected)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("size", "shape"), [(2, (2, 2)), (2, (2, 1, 1)), (2, (4, 2)), (1, (2,)), (1, (2, 1, 1, 1, 1))]
)
def test_ambiguous_weights_are_refused(errors, size, shape):
    with pytest.raises(ValueError, match="`weights`"):
        diffusion_loss(errors[:size], 0 * errors[:size], torch.ones(shape))


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.int32, torch.int64])
def test_prompt_mask_may_have_integers(dtype, caplog):
    prompted = torch.tensor([1, 0, 1], dtype=dtype)
    image = torch.tensor([[1.0, 0.0], [-1.0, 0.0], [0.6, 0.8]])
    motion = torch.tensor([1.0, 0.0]).expand(3, 2)
    assert regularization_loss(motion, image, prompted).item() == pytest.approx(-1.6 / 3)
    maps, flow = torch.rand(3, 8, 8, 3), torch.randn(3, 2, 2, 32, 32)
    expected = 2 / 3 * text_motion_loss([maps[::2]], lucas_kanade, flow[::2])
    assert_close(text_motion_loss([maps], lucas_kanade, flow, prompted=prompted), expected)
    assert not caplog.messages


@pytest.mark.parametrize("shape", [(1, 1, 2), (1, 1, 2, 1)])
def test_latents_without_five_dimensions_are_refused(shape, caplog):
    latents = torch.tensor([1.0, 4.0])
    assert video_motion_loss(latents.view(1, 1, 2, 1, 1), torch.zeros(1, 1, 2, 1, 1)) == 9
    assert not caplog.messages
    with pytest.raises(ValueError, match=r"\(B, C, F, H, W\)"):
        video_motion_loss(latents.view(shape), torch.zeros(shape))


@pytest.mark.parametrize("caller", ["function", "objective"])
def test_unknown_video_motion_space_is_refused(caller, caplog):
    latents, noise, prediction = torch.randn(3, 1, 4, 3, 4, 4)
    ids = torch.zeros(1, 5).long()
    batch = DenoiserBatch(latents, noise, torch.tensor([700]), ids, ids, torch.tensor([True]))

    def compute(space):
        if caller == "function":
            return video_motion_loss(prediction, noise, space)
        objective = Objective(DDPMScheduler(), video_motion_weight=1, video_motion_space=space)
        return objective(batch, noise, DenoiserOutput(prediction))[0]

    assert compute("x0") != compute("eps")
    assert not caplog.messages
    with pytest.raises(ValueError, match="'epsilon'"):
        compute("epsilon")


@pytest.mark.parametrize("weight", ["text_motion_weight", "regularization_weight"])
def test_loss_without_its_input_is_refused(weight):
    latents, ids = torch.randn(1, 4, 3, 4, 4), torch.zeros(1, 5).long()
    batch = DenoiserBatch(latents, latents, torch.tensor([7]), ids, ids, torch.tensor([True]))
    with pytest.raises(ValueError, match=weight):
        Objective(DDPMScheduler(), **{weight: 1})(batch, latents, DenoiserOutput(latents))


@pytest.mark.parametrize("name", ["dpm++", "euler", "ddim"])
def test_noise_process_ignores_the_schedule_of_a_sampler(name):
    reference = DDPMScheduler(prediction_type="v_prediction")
    sampler = make_scheduler(name, reference.config)
    sampler.set_timesteps(8)
    inputs = *torch.randn(2, 2, 4, 2, 2, 2), torch.tensor([100, 700])
    assert torch.equal(NoiseProcess(sampler).add_noise(*inputs), reference.add_noise(*inputs))
    assert torch.equal(NoiseProcess(sampler).get_target(*inputs), reference.get_velocity(*inputs))


def test_unknown_guidance_order_is_refused(caplog):
    ContentMotionGuidance(first="content")
    make_guidance(5, guidance_order="motion")
    assert not caplog.messages
    with pytest.raises(ValueError, match="'Motion'"):
        ContentMotionGuidance(first="Motion")


@pytest.fixture
def clips():
    """One uint8 clip of three frames that pans right by one pixel per frame."""
    image = torch.nn.functional.interpolate(255 * torch.rand(1, 3, 8, 8), 32, mode="bilinear")
    return torch.stack([image.roll(shift, 3) for shift in range(3)], 1).movedim(2, -1).byte()


def compute_flow(clips):
    return clip_flow(lucas_kanade, clips, (32, 32))


@pytest.fixture(params=["encode_clips", "clip_flow"])
def function(request, tiny_pipeline):
    """The name of a function that reads clips, and the function."""
    if request.param == "clip_flow":
        return request.param, compute_flow
    return request.param, torch.no_grad()(lambda clips: encode_clips(tiny_pipeline.vae, clips))


def test_pixels_from_0_to_255_are_silent(function, clips, caplog):
    _, compute = function
    for pixels in (clips, clips // 64, clips // 128, 0 * clips):
        assert torch.equal(compute(pixels.float()), compute(pixels))
    assert not caplog.messages


@pytest.mark.parametrize(
    ("scale", "offset", "advice"), [(255, 0, "clips * 255"), (127.5, 1, "(clips + 1) * 127.5")]
)
def test_normalized_pixels_are_refused(function, clips, scale, offset, advice, caplog):
    name, compute = function
    normalized = clips / scale - offset
    assert_close(compute((normalized + offset) * scale), compute(clips), atol=1e-3, rtol=0)
    assert not caplog.messages
    with pytest.raises(ValueError, match=name) as error:
        compute(normalized)
    assert f"`{advice}`" in str(error.value)


@pytest.mark.parametrize("channels", [1, 3, 4])
def test_clip_flow_refuses_channels_first(clips, channels, caplog):
    clips = clips[..., [0, 1, 2, 0][:channels]]
    assert compute_flow(clips)[:, :, 0].median().item() == pytest.approx(1, abs=0.3)
    assert not caplog.messages
    with pytest.raises(ValueError, match=rf"but got \(1, 2, {channels}, 32, 32\)"):
        compute_flow(clips[:, :2].movedim(-1, 2))
    assert compute_flow(clips[:, :1].movedim(-1, 2)).shape == (1, 0, 2, 32, 32)


@pytest.mark.parametrize("channels", [3, 4])
def test_clip_flow_refuses_the_layout_of_latents(channels):
    with pytest.raises(ValueError, match=r"`movedim\(1, -1\)` to \(B, 3, F, H, W\)"):
        compute_flow(torch.zeros(1, channels, 16, 32, 32, dtype=torch.uint8))


def test_checks_do_not_break_a_compiled_graph(clips):
    def compute(clips):
        flow = clip_flow(lambda first, second: (second - first)[:, :2], clips, (32, 32))
        return video_motion_loss(flow, 0 * flow)

    compiled = torch.compile(compute, backend="eager", fullgraph=True)
    assert compiled(clips.float()) == compute(clips) > 0
    assert compute(clips.float().to("meta")).is_meta


class ForbidSynchronization(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        assert operator is not torch.ops.aten._local_scalar_dense.default
        return operator(*args, **kwargs or {})


def test_trainer_neither_warns_nor_synchronizes_for_a_dark_downscaled_clip(clips, caplog):
    config = DenoiserTrainConfig.model_construct(resolution=32, flow_downscale=2)
    compute = make_flow_feature(config).load()
    clip = CaptionedClip((clips[0] // 128).numpy(), "a dark room", key="dark")
    with ForbidSynchronization():
        assert compute(clip).shape == (2, 2, 32, 32)
    assert not caplog.messages
    with ForbidSynchronization(), pytest.raises(AssertionError):
        compute_flow(clips.float())


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("motion", [None, "", "it <hops>"])
@torch.no_grad()
def test_one_string_is_one_prompt(tiny_pipeline, motion, has_token):
    encoder = tiny_pipeline.motion_encoder
    tokens = {"hops": torch.randn(2, encoder.config.hidden_size)} if has_token else None
    text = TextConditioner(
        tiny_pipeline.tokenizer, tiny_pipeline.content_encoder, encoder, motion_words=tokens
    )
    assert_close(text.tokenize("a frog"), text.tokenize(["a frog"]))
    expected = text(["a frog"], None if motion is None else [motion])
    assert_close(vars(text("a frog", motion)), vars(expected))
    expected = text(["a frog", "a car"], None if motion is None else [motion, motion])
    assert_close(vars(text(["a frog", "a car"], motion)), vars(expected))


@pytest.mark.parametrize("part", ["model", "block"])
def test_compiled_base_is_copied(part, caplog):
    base = tiny_unet()
    expected = base.state_dict()
    if part == "model":
        base = torch.compile(base, backend="eager")
    else:
        base.mid_block = torch.compile(base.mid_block, backend="eager")
    assert_close(DemoUNet.from_base(base).state_dict(), expected)
    assert not caplog.messages


def test_compiled_block_receives_the_weights_of_a_compiled_base():
    base, unet = tiny_unet(), tiny_unet().requires_grad_(False)
    for weight in unet.parameters():
        weight.zero_()
    for model in (base, unet):
        model.mid_block = torch.compile(model.mid_block, backend="eager")
    assert_close(unet.init_from_base(base).state_dict(), base.state_dict())


@pytest.mark.parametrize("library", ["diffusers", "peft"])
def test_base_with_lora_is_refused_until_it_is_fused(library, caplog):
    base = tiny_unet()
    lora = LoraConfig(r=2, target_modules=["to_q"], init_lora_weights=False)
    if library == "peft":
        base = get_peft_model(base, lora)
    else:
        base.add_adapter(lora)
    with pytest.raises(ValueError, match="LoRA layers"):
        DemoUNet.from_base(base)
    if library == "peft":
        base = base.merge_and_unload()
    else:
        base.fuse_lora()
        base.unload_lora()
    assert_close(DemoUNet.from_base(base).state_dict(), base.state_dict())
    assert not caplog.messages


def test_lora_in_a_removed_motion_branch_is_silent(caplog):
    base = tiny_unet()
    expected = base.state_dict()
    base.add_adapter(LoraConfig(r=2, target_modules=r".*motion_attentions.*\.to_q"))
    copied = DemoUNet.from_base(base, motion=False).state_dict()
    assert_close(copied, {name: expected[name] for name in copied})
    assert not caplog.messages
