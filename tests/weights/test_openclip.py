"""Compare the converted OpenCLIP towers, tokenizer and official VAE with golden values."""

import json
import re
from pathlib import Path

import pytest
import torch
from diffusers import AutoencoderKL
from torch import Tensor
from transformers import CLIPConfig, CLIPModel, CLIPTextConfig, CLIPTokenizer

from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.models.state_dicts import StateDictError
from demo_t2v.models.text import encode_penultimate_hidden_states, tokenize_prompts
from demo_t2v.models.tokenizer import OpenCLIPTokenizer
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.weights.convert.key_maps import (
    AUTOENCODER_PREFIX,
    build_vae_from_state_dict,
    convert_vae_from_official,
)
from demo_t2v.weights.convert.openclip import (
    build_clip_from_state_dict,
    build_openclip_tokenizer,
    build_text_encoder_from_state_dict,
    convert_clip_from_openclip,
    convert_text_from_openclip,
    convert_to_openclip,
)
from helpers.golden import DATA, make_input, recorded, relative_error, weight
from helpers.golden_runs import run_vae
from helpers.published_layout import autoencoder_shapes


@pytest.fixture(scope="module")
def openclip_state() -> dict[str, Tensor]:
    """An OpenCLIP state dict with narrow towers and the head sizes of ViT-H-14."""
    text = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 3}
    text |= {"vocab_size": 50, "max_position_embeddings": 12, "num_attention_heads": 2}
    vision = {"hidden_size": 160, "intermediate_size": 640, "num_hidden_layers": 2}
    vision |= {"image_size": 28, "patch_size": 14, "num_attention_heads": 2}
    with torch.device("meta"):
        towers = CLIPModel(CLIPConfig(text_config=text, vision_config=vision, projection_dim=16))
    return {
        name: weight(name, w.shape) for name, w in convert_to_openclip(towers.state_dict()).items()
    }


@torch.no_grad()
def test_converted_towers_match_golden_values(openclip_state: dict[str, Tensor]) -> None:
    golden = recorded("openclip_small.safetensors")
    encoder, both = (
        build_text_encoder_from_state_dict(openclip_state).eval(),
        build_clip_from_state_dict(openclip_state).eval(),
    )
    encoder.load_state_dict(convert_text_from_openclip(openclip_state, encoder))
    both.load_state_dict(convert_clip_from_openclip(openclip_state, both))
    ids = golden["ids"]
    towers = both(input_ids=ids, pixel_values=make_input("images", (2, 3, 28, 28)))
    outputs = {
        "penultimate": encode_penultimate_hidden_states(encoder, ids),
        "last": encoder(input_ids=ids).last_hidden_state,
        "text": towers.text_embeds,
        "image": towers.image_embeds,
    }
    for name, tensor in outputs.items():
        assert relative_error(tensor, golden[name]) < 1e-5, name


def test_key_mapping_round_trips(openclip_state: dict[str, Tensor]) -> None:
    old = openclip_state | {"attn_mask": torch.zeros(12, 12)}  # a constant in older files
    back = convert_to_openclip(convert_clip_from_openclip(old, build_clip_from_state_dict(old)))
    text = convert_to_openclip(
        convert_text_from_openclip(old, build_text_encoder_from_state_dict(old))
    )
    assert back.keys() == openclip_state.keys()
    left = {name for name in openclip_state if not name.startswith("visual.")} - text.keys()
    assert left == {"text_projection", "logit_scale"}
    for name, tensor in [*back.items(), *text.items()]:
        assert torch.equal(tensor, openclip_state[name]), name


def test_mismatched_tensors_are_listed(openclip_state: dict[str, Tensor]) -> None:
    state = openclip_state | {"extra": torch.zeros(1)}
    state["transformer.resblocks.0.attn.in_proj_bias"] = torch.zeros(3)
    del state["ln_final.bias"]
    line = r"1 missing: ln_final\.bias; 1 unexpected: extra; "
    line += r"1 mismatched: .* \(3,\) should be \(384,"
    with pytest.raises(StateDictError, match=line):
        convert_text_from_openclip(state, build_text_encoder_from_state_dict(state))


def test_token_ids_match_openclip() -> None:
    """The expected IDs come from SimpleTokenizer in open_clip 3.3.0."""
    tokens = json.loads((DATA / "openclip_tokens.json").read_text(encoding="utf-8"))
    settings = CLIPTextConfig(pad_token_id=0)
    assert tokenize_prompts(build_openclip_tokenizer(), list(tokens), settings).tolist() == list(
        tokens.values()
    )


def test_text_is_cleaned_as_in_openclip(tmp_path: Path) -> None:
    """Covers 200 prompts with quotes, HTML, mojibake, full-width characters and special tokens."""
    tokens = json.loads((DATA / "openclip_cleaning.json").read_text(encoding="utf-8"))
    assert len(tokens) == 200
    tokenizer = build_openclip_tokenizer()
    tokenizer.save_pretrained(tmp_path)
    for each in (tokenizer, OpenCLIPTokenizer.from_pretrained(tmp_path), load_tokenizer(tmp_path)):
        ids = each(list(tokens), max_length=77, truncation=True).input_ids
        assert dict(zip(tokens, ids, strict=True)) == tokens
    alone = tokenizer("\u201cA&amp;amp;B\u201d", add_special_tokens=False).input_ids
    assert alone == tokenizer('"a&b"', add_special_tokens=False).input_ids


def test_the_built_in_model_keeps_its_tokenizer() -> None:
    outputs = load_tokenizer(BUILT_IN["sprites"] / "tokenizer")
    assert type(outputs) is CLIPTokenizer
    assert outputs("a&amp;b").input_ids != outputs("a&b").input_ids


CONV_IN = AUTOENCODER_PREFIX + "encoder.conv_in.weight"
SAMPLER_BIAS = AUTOENCODER_PREFIX + "encoder.down.0.downsample.conv.bias"
QUERY = AUTOENCODER_PREFIX + "encoder.mid.attn_1.q.weight"


@pytest.fixture(scope="module")
def original() -> dict[str, Tensor]:
    """A VAE state dict with the official keys at a quarter of the width."""
    return {name: torch.empty(shape) for name, shape in autoencoder_shapes(32).items()}


@pytest.fixture(scope="module")
def network(original: dict[str, Tensor]) -> AutoencoderKL:
    with torch.device("meta"):
        return build_vae_from_state_dict(original)


def test_converted_vae_matches_golden_values() -> None:
    outputs = run_vae()
    for key, expected in recorded("vae_full.safetensors").items():
        assert relative_error(outputs[key], expected) < 1e-4, key


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({QUERY: None}, "1 missing: encoder.mid_block.attentions.0.to_q.weight"),
        ({AUTOENCODER_PREFIX + "encoder.extra": torch.zeros(1)}, "1 unexpected: encoder.extra"),
        ({QUERY: torch.zeros(128, 128, 3, 3)}, "to_q.weight (128, 1152) should be (128, 128)"),
        ({CONV_IN: None}, "missing: encoder.conv_in.weight"),
        ({SAMPLER_BIAS: None}, "missing: encoder.down_blocks.0.downsamplers.0.conv.bias"),
    ],
)
def test_mismatched_vae_tensor_gives_a_one_line_error(
    original: dict[str, Tensor],
    network: AutoencoderKL,
    change: dict[str, Tensor | None],
    expected: str,
) -> None:
    changed = {name: w for name, w in (original | change).items() if w is not None}
    with pytest.raises(StateDictError, match=rf"^.*{re.escape(expected)}.*\Z"):
        convert_vae_from_official(changed, network)
