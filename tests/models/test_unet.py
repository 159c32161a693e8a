"""Tests for `DemoUNet`: golden values from the official code, and architectural invariants."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from diffusers.models.attention_dispatch import attention_backend
from einops import rearrange
from peft import LoraConfig
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.attention import TransformerBlock
from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.convert.key_maps import convert_unet_from_official, convert_unet_to_official
from helpers.golden import manifest, recorded, relative_error
from helpers.golden_runs import official_state, run_full_unet, run_small_unet
from helpers.tiny_networks import FLAT, tiny_unet, without_motion
from helpers.variations import extended


@pytest.fixture(autouse=True)
def _no_gradients() -> Iterator[None]:
    with torch.no_grad():
        yield


@pytest.fixture(scope="module")
def unet() -> DemoUNet:
    return tiny_unet()


@pytest.mark.parametrize("size", ["small", extended("full")])
def test_unet_matches_golden_values(size: str) -> None:
    golden = recorded(f"unet_{size}.safetensors")
    outputs = run_small_unet() if size == "small" else run_full_unet()
    assert outputs.keys() == golden.keys()
    for key, expected in golden.items():
        assert relative_error(outputs[key], expected) < 1e-4, key


@pytest.mark.parametrize(
    ("keys_json", "motion"), [("demo_unet_keys.json", True), ("modelscope_unet_keys.json", False)]
)
def test_all_official_keys_and_shapes_convert_both_ways(keys_json: str, motion: bool) -> None:
    with torch.device("meta"):
        unet = DemoUNet(motion=motion)
        official = {key: torch.empty(shape) for key, shape in manifest(keys_json).items()}
    converted = convert_unet_from_official(official, unet)
    assert {k: v.shape for k, v in converted.items()} == {
        k: v.shape for k, v in unet.state_dict().items()
    }
    back = convert_unet_to_official(converted, unet)
    assert {k: v.shape for k, v in back.items()} == {k: v.shape for k, v in official.items()}
    # Only convolutional layers use dropout: once per ResNet block and three times per temporal
    # convolution.
    rates = {name: m.p for name, m in unet.named_modules() if isinstance(m, nn.Dropout)}
    assert set(rates.values()) == {0.1}
    assert len(rates) == 22 * 4
    assert all(".resnets." in name or ".temp_convs." in name for name in rates)


def test_conversion_reports_missing_unexpected_and_mismatched_tensors(unet: DemoUNet) -> None:
    state = official_state(unet)
    bias = state.pop("out.2.bias")
    with pytest.raises(ValueError, match=r"out\.2\.bias"):
        convert_unet_from_official(state, unet)
    with pytest.raises(ValueError, match=r"out\.2\.bias"):
        convert_unet_from_official(state | {"out.2.bias": torch.zeros(5)}, unet)
    with pytest.raises(ValueError, match=r"surplus\.weight"):
        convert_unet_from_official(state | {"out.2.bias": bias, "surplus.weight": bias}, unet)


def inputs(batch: int = 2) -> tuple[Tensor, Tensor, Tensor]:
    """Create random latents, content embeddings and motion embeddings."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(batch, 4, 4, 4, 4), (batch, 7, 24), (batch, 7, 24)]
    latents, content, motion = (torch.randn(shape, generator=generator) for shape in shapes)
    return latents, content, motion


@pytest.mark.parametrize(("dtype", "error"), [(torch.float16, 1e-2), (torch.bfloat16, 5e-2)])
def test_half_precision_is_close_to_fp32(unet: DemoUNet, dtype: torch.dtype, error: float) -> None:
    ends = torch.tensor([2, 6])
    exact = unet(inputs()[0], 7, *inputs()[1:], eot_index=ends)
    x, content, motion = (tensor.to(dtype) for tensor in inputs())
    output = tiny_unet().to(dtype)(x, 7, content, motion, eot_index=ends)
    pairs = [(output.sample, exact.sample)]
    pairs += zip(output.eot_attention, exact.eot_attention, strict=True)
    for found, expected in pairs:
        assert found.dtype == dtype
        assert relative_error(found.float(), expected) < error


def test_zero_motion_strength_matches_the_base_model(unet: DemoUNet) -> None:
    x, content, motion = inputs()
    base = without_motion(unet)(x, 7, content).sample
    assert torch.equal(unet(x, 7, content, motion, motion_strength=0.0).sample, base)
    assert not torch.allclose(unet(x, 7, content, motion).sample, base, atol=1e-2)
    silent = tiny_unet()
    for name, parameter in silent.named_parameters():
        if "motion_attentions" in name and ".proj_out." in name:
            parameter.zero_()
    assert torch.equal(silent(x, 7, content, motion).sample, base)


@pytest.mark.parametrize("per_frame", [False, True])
def test_per_sample_motion_strength_matches_separate_scalar_calls(
    unet: DemoUNet, per_frame: bool
) -> None:
    strengths = [0.0, 1.0, 0.4, 2.0]
    x, content, motion = inputs(len(strengths))
    if per_frame:
        motion = torch.stack([motion.roll(frame, 0) for frame in range(x.shape[2])], dim=1)
    batched = unet(x, 7, content, motion, motion_strength=torch.tensor(strengths)).sample
    full_strength = unet(x, 7, content, motion).sample
    for index, strength in enumerate(strengths):
        row = slice(index, index + 1)
        single = unet(x[row], 7, content[row], motion[row], motion_strength=strength).sample
        torch.testing.assert_close(batched[row], single, rtol=1e-4, atol=1e-5)
        assert torch.allclose(batched[row], full_strength[row], atol=1e-3) == (strength == 1)


def test_conditioning_argument_matches_separate_arguments(unet: DemoUNet) -> None:
    x, content, motion = inputs()
    conditioning = content, motion
    assert torch.equal(
        unet(x, 7, conditioning=conditioning).sample, unet(x, 7, content, motion).sample
    )


def test_diffusers_attention_backend_is_respected(
    unet: DemoUNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    fused, attention = [], F.scaled_dot_product_attention

    def observed(**tensors: Any) -> Tensor:
        fused.append(torch.backends.cuda.flash_sdp_enabled())
        return attention(**tensors)

    monkeypatch.setattr(F, "scaled_dot_product_attention", observed)
    x, content, motion = inputs()
    expected = unet(x, 7, content, motion).sample
    assert all(fused)
    with attention_backend():  # undoes the global change that diffusers makes before 0.43
        unet.set_attention_backend("_native_math")
    fused.clear()
    assert torch.allclose(unet(x, 7, content, motion).sample, expected, atol=1e-4)
    assert set(fused) == {False}
    unet.reset_attention_backend()
    unet(x, 7, content, motion)
    assert fused[-1]


def test_per_frame_motion_embeddings(unet: DemoUNet) -> None:
    x, content, motion = inputs()

    def run(states: Tensor, ends: Tensor | None) -> tuple[Tensor, ...]:
        output = unet(x, 500, content, states, eot_index=ends)
        return output.sample, *(output.eot_attention or ())

    ends = torch.tensor([2, 6])
    one = run(motion, ends)
    assert [tuple(tensor.shape) for tensor in one[1:]] == [
        (2, 4, 4, 4), (2, 2, 2, 4), (2, 2, 2, 4), (2, 2, 2, 4), (2, 2, 2, 4), (2, 4, 4, 4),
        (2, 4, 4, 4),
    ]  # fmt: skip
    assert all(((tensor > 0) & (tensor < 1)).all() for tensor in one[1:])
    torch.testing.assert_close(run(motion, None)[0], one[0])  # requesting maps has no side effect
    repeated = run(motion[:, None].expand(-1, 4, -1, -1), ends[:, None].expand(-1, 4))
    for first, second in zip(one, repeated, strict=True):
        torch.testing.assert_close(first, second)
    changed = torch.stack([motion] * 2 + [motion.flip(0)] * 2, dim=1)
    assert relative_error(run(changed, None)[0], one[0]) > 1e-3


def test_each_frame_attends_only_to_its_embeddings() -> None:
    block = TransformerBlock(16, 2, 8, 24)
    x, states = torch.randn(2 * 3, 4, 16), torch.randn(2, 4, 5, 24)  # 2 samples, 3 positions
    ends = torch.tensor([[0, 1, 2, 3], [4, 3, 2, 1]])
    query = block.norm2(x)[1]
    attended, token_map = block._cross_attention(query, states, ends)
    for sample, frame in ((0, 0), (0, 3), (1, 2)):
        frame_states = states[sample, frame][None]
        rows = query[3 * sample : 3 * sample + 3, frame][None]
        alone, alone_map = block.attn2.forward_with_attention_map(
            rows, frame_states, ends[sample, frame][None]
        )
        torch.testing.assert_close(attended[3 * sample : 3 * sample + 3, frame], alone[0])
        torch.testing.assert_close(token_map.view(2, 3, 4)[sample, :, frame], alone_map[0])


def test_samples_are_independent_of_their_batch(unet: DemoUNet) -> None:
    x, content, motion = inputs(3)
    together = unet(x, torch.tensor([1, 50, 900]), content, motion).sample
    alone = unet(x[1:2], 50, content[1:2], motion[1:2]).sample
    torch.testing.assert_close(together[1:2], alone, rtol=1e-4, atol=1e-5)


@torch.enable_grad()
def test_gradient_checkpointing_gives_the_same_gradients() -> None:
    x, content, motion = inputs()
    gradients = []
    for checkpointing in (False, True):
        unet = tiny_unet()
        if checkpointing:
            unet.enable_gradient_checkpointing()
        unet(x, 7, content, motion).sample.square().mean().backward()
        gradients.append([p.grad for p in unet.parameters()])
    assert len(gradients[0]) > 100
    for plain, checkpointed in zip(*gradients, strict=True):
        torch.testing.assert_close(plain, checkpointed)


def test_unet_without_temporal_layers_denoises_frames_independently() -> None:
    unet = tiny_unet(motion=False, temporal=False)
    x, content, _ = inputs()
    clip = unet(x, 7, content).sample
    torch.testing.assert_close(clip[:, :, 1:2], unet(x[:, :, 1:2], 7, content).sample)


def test_demo_unet_initially_matches_its_image_model() -> None:
    image = tiny_unet(motion=False, temporal=False)
    video = DemoUNet.from_base(image, motion=True, temporal=True).eval()
    x, content, motion = inputs()
    expected = image(x, 7, content).sample
    torch.testing.assert_close(video(x, 7, content, motion).sample, expected)


def test_untrained_frame_embedding_has_no_effect(unet: DemoUNet) -> None:
    embedded = DemoUNet.from_config({**unet.config, "frame_embedding": True}).eval()
    embedded.load_state_dict(unet.state_dict(), strict=False)
    x, content, motion = inputs()
    assert torch.equal(embedded(x, 7, content, motion).sample, unet(x, 7, content, motion).sample)


@pytest.mark.parametrize("embedded", [False, True])
def test_frame_embedding_distinguishes_identical_frames(embedded: bool) -> None:
    unet = tiny_unet(motion=False, temporal=False, frame_embedding=embedded)
    x, content, _ = inputs()
    clip = unet(x[:1, :, :1].expand(2, -1, 3, -1, -1), 7, content).sample
    assert torch.allclose(clip[:, :, 0], clip[:, :, 2], atol=1e-5) is not embedded
    assert not torch.allclose(clip[0], clip[1], atol=1e-5)  # the prompts differ
    alone = unet(x[:1, :, :1].expand(-1, -1, 3, -1, -1), 7, content[1:]).sample
    torch.testing.assert_close(clip[1:], alone)  # every sample gets all frame indices


def test_frame_indices_locate_single_frames_in_the_clip() -> None:
    unet = tiny_unet(motion=False, temporal=False, frame_embedding=True)
    x, content, _ = inputs()
    clip, places = unet(x, 7, content).sample, torch.tensor([[3, 0], [1, 2]])
    stills = torch.stack([sample[:, indices] for sample, indices in zip(x, places, strict=True)])
    found = unet(stills, 7, content, places=places).sample
    torch.testing.assert_close(found, torch.stack([clip[0][:, [3, 0]], clip[1][:, [1, 2]]]))


def test_untrained_unet_ignores_the_text_embeddings(unet: DemoUNet) -> None:
    """All transformer outputs are zero-initialized."""
    new = DemoUNet.from_config(unet.config).eval()
    x, content, motion = inputs()
    assert torch.equal(new(x, 7, content, motion).sample, new(x, 7, 2 * content, -motion).sample)


def test_latent_size_must_be_divisible_by_the_downsampling_factor(unet: DemoUNet) -> None:
    _, content, motion = inputs()
    assert unet(torch.randn(2, 4, 9, 6, 2), 7, content, motion).sample.shape == (2, 4, 9, 6, 2)
    for height, width in ((3, 4), (4, 5), (1, 1)):
        with pytest.raises(ValueError, match="multiples of 2"):
            unet(torch.zeros(2, 4, 4, height, width), 7, content, motion)


@pytest.mark.parametrize("batch", [1, 2])
def test_cpu_convolutions_use_channels_last(batch: int) -> None:
    unet, layouts = tiny_unet(), []
    for module in unet.modules():
        if isinstance(module, nn.Conv2d | nn.Conv3d):
            module.register_forward_pre_hook(
                lambda _, args: layouts.append(
                    args[0].is_contiguous(memory_format=torch.channels_last)
                )
            )
    _, content, motion = inputs(batch)
    unet(torch.randn(batch, 4, 4, 8, 8), 7, content, motion)
    assert len(layouts) > 40
    assert all(layouts)


def test_blocks_work_with_hooks_that_copy_list_arguments(unet: DemoUNet) -> None:
    """DeepSpeed ZeRO-3 and FSDP2 install such hooks."""
    x, content, motion = inputs()
    hooked = tiny_unet()
    for block in hooked.blocks:
        block.register_forward_pre_hook(
            lambda _, args: tuple(list(a) if isinstance(a, list) else a for a in args)
        )
    assert torch.equal(hooked(x, 7, content, motion).sample, unet(x, 7, content, motion).sample)


def test_patching_is_equivalent_to_pixel_unshuffle() -> None:
    folded = tiny_unet(in_channels=2, out_channels=2, patch_size=2)
    plain = tiny_unet(in_channels=8, out_channels=8)
    plain.load_state_dict(folded.state_dict())
    latents, text = torch.randn(1, 2, 4, 8, 8), torch.randn(1, 5, 24)
    rows = rearrange(latents, "b c f (h p) (w q) -> b (c p q) f h w", p=2, q=2)
    expected = plain(rows, 7, text, text).sample
    expected = rearrange(expected, "b (c p q) f h w -> b c f (h p) (w q)", p=2, q=2)
    assert torch.allclose(folded(latents, 7, text, text).sample, expected, atol=1e-6)
    with pytest.raises(ValueError, match="multiples of 4"):
        folded(latents[..., :6], 7, text, text)


def test_motion_transformer_keeps_weights_that_the_content_transformer_lacks() -> None:
    unet = tiny_unet()
    (motion,) = unet.mid_block.motion_attentions
    (content,) = unet.mid_block.attentions
    motion.gate = nn.Parameter(torch.tensor(0.25))
    assert not torch.equal(motion.proj_in.weight, content.proj_in.weight)
    unet.init_motion_from_content()
    assert torch.equal(motion.proj_in.weight, content.proj_in.weight)
    assert motion.gate == 0.25


@torch.enable_grad()
def test_blocks_of_a_temporal_convolution_can_be_wrapped() -> None:
    unet = tiny_unet(**FLAT)
    unet.add_adapter(LoraConfig(target_modules=["to_q"], modules_to_save=["conv4"]))
    text = torch.randn(1, 5, 24)
    unet(torch.randn(1, 4, 2, 4, 4), 500, text, text).sample.sum().backward()
    saved = [weight for name, weight in unet.named_parameters() if "modules_to_save" in name]
    assert saved
    assert all(weight.grad is not None for weight in saved)
