"""VAE slicing and tiling, and the tile size that a pipeline gives to the official VAE."""

import pytest
import torch
from diffusers import AutoencoderKL

from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.key_maps import build_modelscope_vae


def make_pipeline(vae):
    return DemoPipeline(None, vae, None, None, None)


@torch.no_grad()
def test_tiling_changes_neither_small_frames_nor_the_config():
    pipe = make_pipeline(build_modelscope_vae(32))
    latents = torch.randn(1, 4, 1, 5, 6)
    whole = pipe.decode_latents(latents)
    pipe.enable_vae_tiling()
    assert torch.equal(pipe.decode_latents(latents), whole)
    assert pipe.vae.config.sample_size == 32


@pytest.mark.parametrize(
    ("changes", "tiles"),
    [
        ({}, (512, 64)),
        ({"sample_size": 256}, (256, 32)),
        ({"layers_per_block": 1}, (32, 4)),
        ({"latent_channels": 8}, (32, 4)),
        ({"block_out_channels": (32,) * 4}, (32, 4)),
    ],
)
def test_only_the_official_architecture_gets_larger_tiles(changes, tiles):
    pipe = make_pipeline(None)
    with torch.device("meta"):
        pipe.vae = AutoencoderKL.from_config(build_modelscope_vae().config, **changes)
    assert (pipe.vae.tile_sample_min_size, pipe.vae.tile_latent_min_size) == tiles


def test_custom_tile_size_is_kept():
    with torch.device("meta"):
        vae = build_modelscope_vae()
    vae.tile_sample_min_size = 128
    assert make_pipeline(vae).vae.tile_sample_min_size == 128


def test_slicing_and_tiling_are_switched_independently():
    pipe = make_pipeline(AutoencoderKL(block_out_channels=(8,), norm_num_groups=4, sample_size=8))
    shapes = []
    pipe.vae.decoder.register_forward_pre_hook(lambda _, inputs: shapes.append(inputs[0].shape))
    for switch, first_input in (
        (pipe.enable_vae_slicing, (1, 4, 10, 12)),
        (pipe.enable_vae_tiling, (1, 4, 8, 8)),
        (pipe.disable_vae_slicing, (3, 4, 8, 8)),
        (pipe.disable_vae_tiling, (3, 4, 10, 12)),
    ):
        switch()
        shapes.clear()
        assert pipe.decode_latents(torch.randn(1, 4, 3, 10, 12)).shape == (1, 3, 10, 12, 3)
        assert shapes[0] == first_input, switch.__name__
