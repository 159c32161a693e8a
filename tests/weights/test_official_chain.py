"""Compare with the official code's outputs, from checkpoint files and prompts to uint8 frames."""

import numpy as np
import pytest
import torch

from demo_t2v.inference.batch_calls import to_uint8
from helpers.golden import recorded, relative_error
from helpers.golden_runs import encode_chain_prompts, generate_chain_case, load_chain_pipeline

GOLDEN = recorded("chain.safetensors")


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory):
    return load_chain_pipeline(tmp_path_factory.mktemp("official"))


def test_token_ids_and_embeddings_match(pipeline):
    for key, value in encode_chain_prompts(pipeline).items():
        if key.endswith("ids"):
            assert torch.equal(value, GOLDEN[key]), key
        else:
            assert relative_error(value, GOLDEN[key]) < 1e-4, key


@pytest.mark.parametrize(
    "case",
    ["quick", "long", pytest.param("defaults", marks=pytest.mark.extended)],
)
def test_latents_and_frames_match(pipeline, case):
    latents, frames = generate_chain_case(pipeline, case)
    assert relative_error(latents, GOLDEN[f"{case}.latents"]) < 1e-4
    expected = GOLDEN[f"{case}.frames"].numpy()
    assert np.abs(to_uint8(frames).astype(int) - expected).max() <= 1
    # The official code truncates. Rounding differences between CPUs change about 0.03% of the
    # values, and a latent scale of 0.18 instead of 0.18215 changes 0.74%.
    assert ((frames * 255).astype(np.uint8) != expected).mean() < 0.005
