"""Tests that the memory format of the latents does not affect training."""

import torch

from demo_t2v.models.unet import DemoUNet


def test_frozen_base_trains_on_channels_last_latents() -> None:
    """With channels-last inputs, the CPU backward pass of a frozen group norm can segfault."""
    unet = DemoUNet(
        in_channels=24, out_channels=24, block_out_channels=[64], layers_per_block=1,
        attention=[True], cross_attention_dim=32, attention_head_dim=32, num_input_heads=2,
        norm_num_groups=8, dropout=0.0,
    )  # fmt: skip
    for name, weight in unet.named_parameters():
        weight.requires_grad_("motion_attentions" in name)
    trained = [weight for weight in unet.parameters() if weight.requires_grad]
    latents, text = torch.randn(2, 2, 8, 8, 24).permute(0, 4, 1, 2, 3), torch.randn(2, 5, 32)
    gradients = [
        torch.autograd.grad(unet(sample, 500, text, text).sample.square().mean(), trained)
        for sample in (latents, latents.contiguous())
    ]
    torch.testing.assert_close(*gradients, rtol=0, atol=0)
