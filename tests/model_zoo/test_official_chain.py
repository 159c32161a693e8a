"""Compare with the official code's outputs, from checkpoint files and prompts to uint8 frames."""

import json

import numpy as np
import pytest
import torch
from safetensors import safe_open

from demo_t2v.inference.runner import to_uint8
from demo_t2v.model_zoo.convert.importer import convert
from demo_t2v.pipeline import DemoPipeline
from helpers.golden import DATA, recorded, relative_error, weight

GOLDEN = recorded("chain.safetensors")
with safe_open(DATA / "chain.safetensors", "pt") as opened:
    SETUP = {key: json.loads(text) for key, text in opened.metadata().items()}
WRAPPERS = {"demo.pth": "unet_state_dict", "VQGAN_autoencoder.pth": "state_dict"}


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory):
    folder = tmp_path_factory.mktemp("official")
    for name, shapes in SETUP["shapes"].items():
        prefix = "motion." if name == "motion_encoder.pth" else ""
        dtype = torch.float16 if name in ("demo.pth", "motion_encoder.pth") else torch.float32
        state = {key: weight(prefix + key, shape).to(dtype) for key, shape in shapes.items()}
        torch.save({WRAPPERS[name]: state} if name in WRAPPERS else state, folder / name)
    convert(folder, folder / "model", "float32")
    return DemoPipeline.from_pretrained(folder / "model")


def test_token_ids_and_embeddings_match(pipeline):
    negative_prompt = pipeline.config.negative_prompt
    tokenize = pipeline.make_text_conditioner().tokenize
    assert torch.equal(tokenize(SETUP["prompts"]), GOLDEN["text.ids"])
    assert torch.equal(tokenize([negative_prompt]), GOLDEN["text.negative_ids"])
    positive, negative = pipeline.encode_prompt(SETUP["prompts"], negative_prompt=negative_prompt)
    for name in ("content", "motion"):
        assert relative_error(getattr(positive, name), GOLDEN[f"text.{name}"]) < 1e-4
        assert relative_error(getattr(negative, name)[:1], GOLDEN[f"text.negative_{name}"]) < 1e-4


@pytest.mark.parametrize(
    "case",
    ["quick", "long", pytest.param("defaults", marks=[pytest.mark.slow, pytest.mark.extended])],
)
@torch.no_grad()
def test_latents_and_frames_match(pipeline, case):
    noise = GOLDEN[f"{case}.noise"]
    prompts = SETUP["prompts"][: len(noise)]
    latents = pipeline(prompts, latents=noise, output_type="latent", **SETUP["cases"][case]).frames
    assert relative_error(latents, GOLDEN[f"{case}.latents"]) < 1e-4
    frames = pipeline.decode_latents(latents).numpy()
    expected = GOLDEN[f"{case}.frames"].numpy()
    assert np.abs(to_uint8(frames).astype(int) - expected).max() <= 1
    # The official code truncates. Rounding differences between CPUs change about 0.03% of the
    # values, and a latent scale of 0.18 instead of 0.18215 changes 0.74%.
    assert ((frames * 255).astype(np.uint8) != expected).mean() < 0.005
