"""A tiny UNet with random weights, and captions for training a tiny tokenizer."""

import torch

from demo_t2v.models.unet import DemoUNet

TINY = {
    "block_out_channels": (16, 32),
    "attention": (True, True),
    "layers_per_block": 1,
    "cross_attention_dim": 24,
    "attention_head_dim": 8,
    "num_input_heads": 2,
    "norm_num_groups": 4,
}
FLAT = {"block_out_channels": (16,), "attention": (False,)}
"""One level, with transformers only in the middle block: a third of the modules of `TINY`."""
CAPTIONS = ["a car moves to the left", "a fish falls", "the pear grows slowly in the snow"]


def shake(module: torch.nn.Module, seed: int) -> None:
    """Randomize every parameter, including the zero-initialized ones."""
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for weight in module.parameters():
            noise = torch.randn(weight.shape, generator=generator)
            weight.copy_(noise / max(1, weight[0].numel()) ** 0.5 if weight.ndim > 1 else noise / 9)


def tiny_unet(motion: bool = True, **sizes: object) -> DemoUNet:
    """Create a random two-level UNet in eval mode for 4 frames of 4x4 latents."""
    unet = DemoUNet(**{**TINY, "sample_size": 4, "sample_frames": 4, "motion": motion, **sizes})
    shake(unet, seed=1)
    return unet.eval()


def without_motion(unet: DemoUNet) -> DemoUNet:
    """Create a base model with the weights of `unet`, minus the motion transformers."""
    base = DemoUNet.from_config({**unet.config, "motion": False})
    state = unet.state_dict()
    base.load_state_dict({name: state[name] for name in base.state_dict()})
    return base.eval()
