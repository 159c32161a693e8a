"""Tests for the four losses, the combined objective and the noise utilities."""

import math
from dataclasses import replace
from typing import Any

import pytest
import torch
from diffusers import DDPMScheduler
from einops import rearrange
from torch import Tensor
from torch.testing import assert_close

from demo_t2v.diffusion.noise import (
    add_noise_offset,
    compute_min_snr_weights,
    compute_shifted_timesteps,
    recover_latents_and_noise,
)
from demo_t2v.losses.motion import (
    diffusion_loss,
    regularization_loss,
    text_motion_loss,
    video_motion_loss,
)
from demo_t2v.losses.objective import DenoiserBatch, DenoiserOutput, Objective
from demo_t2v.losses.optical_flow import lucas_kanade, video_flow
from helpers.golden import recorded
from helpers.golden_runs import run_losses


def test_diffusion_and_video_motion_losses_match_the_official_code() -> None:
    expected = recorded("losses.safetensors")
    outputs = run_losses()
    assert_close(outputs["xt"], expected["xt"], atol=1e-5, rtol=1e-5)
    for key in ("diffusion_loss", "video_motion_loss_eps"):
        assert_close(outputs[key], expected[key], atol=0, rtol=1e-5)


def test_diffusion_loss_with_and_without_weights() -> None:
    prediction = torch.tensor([[1.0, 2.0], [0.0, 0.0]])
    target = torch.tensor([[0.0, 0.0], [3.0, 1.0]])
    # The samples' errors are (1 + 4) / 2 = 2.5 and (9 + 1) / 2 = 5.
    assert diffusion_loss(prediction, target).item() == pytest.approx(3.75)
    assert diffusion_loss(prediction, target, torch.tensor([2.0, 0.0])).item() == pytest.approx(2.5)
    with pytest.raises(ValueError, match=r"\(2, 1\) must match the target shape \(2, 3\)"):
        diffusion_loss(torch.zeros(2, 1), torch.zeros(2, 3))


def frames(*values: float) -> Tensor:
    """Create a clip (1, 1, F, 1, 1) with one value per frame."""
    return torch.tensor(values).view(1, 1, -1, 1, 1)


def test_video_motion_loss_matches_the_formula() -> None:
    predicted, real = frames(0.0, 1.0, -1.0), frames(5.0, 4.0, 4.0)
    # The differences (1, -2) and (-1, 0) have squared errors (4, 4), or (0, 4) after abs().
    assert video_motion_loss(predicted, real).item() == pytest.approx(4.0)
    assert video_motion_loss(predicted, real, space="eps").item() == pytest.approx(2.0)
    # An error shared by all frames is not a motion error.
    assert video_motion_loss(real + 3, real).item() == 0
    with pytest.raises(ValueError, match="needs at least 2 frames, but got 1"):
        video_motion_loss(frames(1.0), frames(2.0))


def test_regularization_is_the_negative_cosine_similarity() -> None:
    motion = torch.tensor([[2.0, 0.0], [1.0, 1.0]])
    image = torch.tensor([[0.0, 3.0], [4.0, 0.0]])
    assert regularization_loss(motion, image).item() == pytest.approx(-math.sqrt(0.5) / 2)
    with pytest.raises(ValueError, match=r"image embedding shape \(2, 2\)"):
        regularization_loss(motion[:, :1], image)


def moving_blob(step_x: float | Tensor, step_y: float, side: int = 32, count: int = 4) -> Tensor:
    """Create maps (1, side, side, count) in [0, 1] of a blob moving by the given step per frame."""
    coords = torch.arange(side, dtype=torch.float32)
    spots = [
        torch.exp(-((coords - side / 2 - step_x * (f - 1.5)) ** 2) / 40)[None, :]
        * torch.exp(-((coords - side / 2 - step_y * (f - 1.5)) ** 2) / 40)[:, None]
        for f in range(count)
    ]
    return torch.stack(spots, dim=-1)[None]


def clip_flow(maps: Tensor) -> Tensor:
    """Compute the flow of a clip whose frames are the given maps."""
    return video_flow(lucas_kanade, rearrange(2 * maps - 1, "b h w f -> b 1 f h w"))


def test_text_motion_loss_is_lowest_when_attention_follows_the_clip() -> None:
    right, left, down = (moving_blob(*step) for step in ((1.5, 0.0), (-1.5, 0.0), (0.0, 1.5)))
    flow = clip_flow(right)
    assert text_motion_loss([right], lucas_kanade, flow).item() == pytest.approx(-1.0, abs=0.01)
    assert text_motion_loss([left], lucas_kanade, flow).item() > 0.6
    assert abs(text_motion_loss([down], lucas_kanade, flow).item()) < 0.3


def test_maps_are_averaged_per_resolution_and_resolutions_weighted_equally() -> None:
    right, left = moving_blob(1.5, 0.0), moving_blob(-1.5, 0.0)
    flow = clip_flow(right)
    fits = text_motion_loss([right], lucas_kanade, flow)
    assert_close(text_motion_loss([right, right, right], lucas_kanade, flow), fits)
    small = moving_blob(-0.75, 0.0, side=16)
    differs = text_motion_loss([small], lucas_kanade, flow)
    both = text_motion_loss([right, small, right], lucas_kanade, flow)
    assert_close(both, (fits + differs) / 2)
    # Averaging two maps with opposite motions leaves no dominant direction.
    assert abs(text_motion_loss([right, left], lucas_kanade, flow).item()) < 0.5


def test_static_clip_or_map_gives_zero_loss() -> None:
    moving, still = moving_blob(1.5, 0.0), moving_blob(0.0, 0.0)
    assert abs(text_motion_loss([moving], lucas_kanade, clip_flow(still)).item()) < 0.01
    blank = torch.full((1, 32, 32, 4), 0.3, requires_grad=True)
    loss = text_motion_loss([blank], lucas_kanade, clip_flow(moving))
    assert abs(loss.item()) < 1e-3
    loss.backward()
    assert blank.grad is not None
    assert blank.grad.isfinite().all()


def test_gradient_aligns_attention_motion_with_the_clip() -> None:
    flow = clip_flow(moving_blob(1.5, 0.0)).requires_grad_()
    shift = torch.tensor(0.3, requires_grad=True)
    text_motion_loss([moving_blob(shift, 0.0)], lucas_kanade, flow).backward()
    assert shift.grad is not None
    assert shift.grad < 0
    assert flow.grad is None  # the real flow is detached


def test_upsampling_small_maps_preserves_their_aspect_ratio() -> None:
    """The shorter side is scaled to the minimum size for the estimator."""
    seen = []

    def estimate(first: Tensor, second: Tensor) -> Tensor:
        seen.append(first.shape[-2:])
        return lucas_kanade(first, second)

    wide = moving_blob(1.0, 0.0, side=16)[:, 4:12]
    assert text_motion_loss([wide], estimate, clip_flow(wide)).item() < -0.9
    assert {*seen} == {(32, 64)}


def test_missing_or_mismatched_maps_are_rejected() -> None:
    with pytest.raises(ValueError, match="no attention maps"):
        text_motion_loss([], lucas_kanade, torch.zeros(1, 3, 2, 8, 8))
    with pytest.raises(ValueError, match=r"1 clips of 4 frames, but .* 1 clips of 6"):
        text_motion_loss([moving_blob(1, 0)], lucas_kanade, torch.zeros(1, 5, 2, 8, 8))


def objective(prediction_type: str = "v_prediction", **keys: Any) -> Objective:
    scheduler = DDPMScheduler(beta_schedule="scaled_linear", prediction_type=prediction_type)
    return Objective(scheduler, **keys)


@pytest.fixture
def batch() -> DenoiserBatch:
    latents, noise = torch.randn(2, 2, 3, 4, 8, 8)
    ids, prompted = torch.zeros(2, 5, dtype=torch.long), torch.tensor([True, True])
    flow, image = torch.randn(2, 3, 2, 16, 16), torch.tensor([[1.0, 0.0], [0.0, 2.0]])
    timesteps = torch.tensor([100, 700])
    return DenoiserBatch(latents, noise, timesteps, ids, ids, prompted, flow=flow, image=image)


def noisy_and_velocity(batch: DenoiserBatch) -> tuple[Tensor, Tensor, Tensor]:
    """Compute the noisy latents, the velocity a eps - s x0, and s (B, 1, 1, 1, 1)."""
    alpha_bar = DDPMScheduler(beta_schedule="scaled_linear").alphas_cumprod[batch.timesteps]
    a, s = alpha_bar.sqrt().view(-1, 1, 1, 1, 1), (1 - alpha_bar).sqrt().view(-1, 1, 1, 1, 1)
    return a * batch.latents + s * batch.noise, a * batch.noise - s * batch.latents, s


def test_constant_error_across_frames_has_no_motion_loss(batch: DenoiserBatch) -> None:
    run = objective(video_motion_weight=0.1)
    noisy, velocity, s = noisy_and_velocity(batch)
    assert run(batch, noisy, DenoiserOutput(velocity))[0].item() < 1e-9
    loss, terms = run(batch, noisy, DenoiserOutput(velocity + 0.5))
    assert terms == pytest.approx({"diffusion": 0.25, "video_motion": 0}, rel=1e-4, abs=1e-9)
    assert loss.item() == pytest.approx(0.25, rel=1e-4)
    # An alternating error of +-0.5 in v is -+0.5 s in x0, so adjacent frames differ by s.
    sign = torch.tensor([1.0, -1.0, 1.0, -1.0]).view(1, 1, 4, 1, 1)
    loss, terms = run(batch, noisy, DenoiserOutput(velocity + 0.5 * sign))
    expected = s.square().mean().item()
    assert terms["video_motion"] == pytest.approx(expected, rel=1e-4)
    assert loss.item() == pytest.approx(0.25 + 0.1 * expected, rel=1e-4)


def test_eps_space_compares_absolute_noise_differences(batch: DenoiserBatch) -> None:
    noisy, _, _ = noisy_and_velocity(batch)
    run = objective(video_motion_weight=1.0, video_motion_space="eps", prediction_type="epsilon")
    # Negating the noise does not change its absolute differences.
    _, terms = run(batch, noisy, DenoiserOutput(-batch.noise))
    assert terms["video_motion"] == pytest.approx(0, abs=1e-9)
    assert terms["diffusion"] == pytest.approx(4 * batch.noise.square().mean().item(), rel=1e-5)


def test_regularization_ignores_samples_without_a_motion_prompt(
    batch: DenoiserBatch,
) -> None:
    noisy, velocity, _ = noisy_and_velocity(batch)
    # The cosines are 1 and 0.6.
    output = DenoiserOutput(velocity, motion_state=torch.tensor([[3.0, 0.0], [4.0, 3.0]]))
    run = objective(regularization_weight=0.1)
    for prompted, expected in (((True, True), -0.8), ((False, True), -0.3), ((False, False), 0)):
        some = replace(batch, has_motion_prompt=torch.tensor(prompted))
        assert run(some, noisy, output)[1]["regularization"] == pytest.approx(expected)


@pytest.mark.parametrize("prompted", [(True, True), (True, False), (False, False)])
def test_the_loss_of_a_batch_is_the_mean_over_its_halves(
    batch: DenoiserBatch, prompted: tuple[bool, bool]
) -> None:
    """This also holds when some samples have no motion prompt."""
    batch = replace(batch, has_motion_prompt=torch.tensor(prompted))
    noisy, velocity, _ = noisy_and_velocity(batch)
    attention, state = torch.rand(2, 8, 8, 4), torch.rand(2, 2)
    run = objective(video_motion_weight=0.1, text_motion_weight=0.1, regularization_weight=0.1)

    def loss_of(rows: slice) -> float:
        fields = {name: value[rows] for name, value in vars(batch).items() if value is not None}
        output = DenoiserOutput(velocity[rows] + 0.1, (attention[rows],), state[rows])
        return run(DenoiserBatch(**fields), noisy[rows], output)[0].item()

    halves = loss_of(slice(0, 1)), loss_of(slice(1, 2))
    assert loss_of(slice(0, 2)) == pytest.approx(sum(halves) / 2, rel=1e-5)


def test_text_motion_has_gradients_for_samples_with_a_motion_prompt(batch: DenoiserBatch) -> None:
    batch = replace(batch, has_motion_prompt=torch.tensor([False, True]))
    noisy, velocity, _ = noisy_and_velocity(batch)
    maps = tuple(torch.rand(2, 8, 8, 4, requires_grad=True) for _ in range(2))
    loss, terms = objective(text_motion_weight=0.1)(batch, noisy, DenoiserOutput(velocity, maps))
    assert -1 <= terms["text_motion"] <= 1
    assert loss.item() == pytest.approx(0.1 * terms["text_motion"].item(), abs=1e-6)
    loss.backward()
    for attention in maps:
        assert (attention.grad[0] == 0).all()
        assert attention.grad[1].abs().sum() > 0


def test_sample_prediction_is_compared_with_the_clean_latents(batch: DenoiserBatch) -> None:
    noisy, _, _ = noisy_and_velocity(batch)
    run = objective("sample", video_motion_weight=1.0)
    _, terms = run(batch, noisy, DenoiserOutput(batch.latents + 0.5))
    assert terms == pytest.approx({"diffusion": 0.25, "video_motion": 0}, abs=1e-6)


def test_min_snr_weights_each_sample(batch: DenoiserBatch) -> None:
    noisy, velocity, s = noisy_and_velocity(batch)
    _, terms = objective(min_snr_gamma=5)(batch, noisy, DenoiserOutput(velocity + 1))
    alpha_bar = 1 - s.flatten().square()
    snr = alpha_bar / (1 - alpha_bar)
    expected = (snr.clamp(max=5) / (snr + 1)).mean().item()
    assert terms["diffusion"] == pytest.approx(expected, rel=1e-4)


SCHEDULE = torch.tensor([0.96, 0.64, 0.36, 0.04])  # a = 0.98, 0.8, 0.6, 0.2


@pytest.mark.parametrize(
    ("kind", "prediction"), [("epsilon", 5.0), ("v_prediction", 2.8), ("sample", 2.0)]
)
def test_latents_and_noise_match_the_formula(kind: Any, prediction: float) -> None:
    # a = 0.8, s = 0.6: a x0 + s epsilon = 0.8 * 2 + 0.6 * 5 = 4.6; a epsilon - s x0 = 2.8.
    predicted, noisy = torch.full((1, 1), prediction), torch.full((1, 1), 4.6)
    latents, noise = recover_latents_and_noise(predicted, noisy, torch.tensor([1]), SCHEDULE, kind)
    assert_close(latents, torch.full((1, 1), 2.0))
    assert_close(noise, torch.full((1, 1), 5.0))


def test_min_snr_weights_match_the_formula() -> None:
    # The signal-to-noise ratios are 24, 16/9, 9/16 and 1/24.
    every = torch.arange(4)
    epsilon = compute_min_snr_weights(every, SCHEDULE, "epsilon", gamma=5.0)
    assert_close(epsilon, torch.tensor([5 / 24, 1.0, 1.0, 1.0]))
    velocity = compute_min_snr_weights(every, SCHEDULE, "v_prediction", gamma=5.0)
    assert_close(velocity, torch.tensor([5 / 25, 16 / 25, 9 / 25, 1 / 25]))
    sample = compute_min_snr_weights(every, SCHEDULE, "sample", gamma=5.0)
    assert_close(sample, torch.tensor([5, 16 / 9, 9 / 16, 1 / 24]))


def test_unknown_prediction_type_is_rejected() -> None:
    with pytest.raises(ValueError, match="v_prediction or sample, but got 'score'"):
        compute_min_snr_weights(torch.tensor([0]), SCHEDULE, "score")  # type: ignore[arg-type]
    ones = torch.ones(1, 1)
    with pytest.raises(ValueError, match="v_prediction or sample, but got 'score'"):
        recover_latents_and_noise(ones, ones, torch.tensor([0]), SCHEDULE, "score")  # type: ignore[arg-type]


def test_shifted_timesteps_stay_in_range() -> None:
    """The largest float below 1 rounds up to 1 after the shift and must be clamped."""
    draws = torch.tensor([0.0, 0.5, 1 - 2**-24])
    assert compute_shifted_timesteps(draws, 4.0, 1000).tolist() == [0, 800, 999]


def test_offset_noise_is_constant_within_a_frame() -> None:
    noise = torch.randn(2, 3, 4, 5, 5, generator=torch.Generator().manual_seed(0))
    offset = torch.arange(24.0).view(2, 3, 4)
    shift = add_noise_offset(noise, offset, 0.1) - noise
    assert_close(shift, (0.1 * offset)[..., None, None].expand_as(noise))
    per_clip = add_noise_offset(noise, offset[..., :1], 0.1) - noise
    assert_close(per_clip, (0.1 * offset[..., :1])[..., None, None].expand_as(noise))
    assert add_noise_offset(noise, offset, 0.0).equal(noise)
