"""The models that the converter infers from full-size tensors, built on the meta device.

Head counts do not show in the tensor shapes, and narrow models have the same count for several
head sizes.
"""

import torch

from demo_t2v.weights.convert.key_maps import build_unet_from_official, build_unet_from_state_dict
from demo_t2v.weights.convert.openclip import (
    build_clip_from_state_dict,
    build_text_encoder_from_state_dict,
    convert_to_openclip,
)
from helpers.golden import manifest
from helpers.published_layout import clip

TEXT_TOWER = {
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_hidden_layers": 24,
    "num_attention_heads": 16,
    "hidden_act": "gelu",
    "max_position_embeddings": 77,
    "vocab_size": 49408,
    "bos_token_id": 49406,
    "eos_token_id": 49407,
    "pad_token_id": 0,
}
IMAGE_TOWER = {
    "hidden_size": 1280,
    "intermediate_size": 5120,
    "num_hidden_layers": 32,
    "num_attention_heads": 16,
    "hidden_act": "gelu",
    "image_size": 224,
    "patch_size": 14,
}
UNET = {
    "in_channels": 4,
    "out_channels": 4,
    "block_out_channels": [320, 640, 1280, 1280],
    "cross_attention_dim": 1024,
    "attention_head_dim": 64,
    "num_input_heads": 8,
    "norm_num_groups": 32,
    "motion": True,
}


def assert_sizes(config: object, expected: dict[str, object]) -> None:
    assert {key: getattr(config, key) for key in expected} == expected


def test_clip_towers_have_the_sizes_of_vit_h_14() -> None:
    state = convert_to_openclip(clip(full=True).state_dict())
    with torch.device("meta"):
        towers = build_clip_from_state_dict(state)
        encoder = build_text_encoder_from_state_dict(state)
    assert_sizes(towers.config.vision_config, IMAGE_TOWER)
    assert_sizes(towers.config.text_config, TEXT_TOWER)
    assert_sizes(encoder.config, TEXT_TOWER)
    assert towers.config.projection_dim == 1024


def test_imported_and_exported_unets_have_the_official_sizes() -> None:
    with torch.device("meta"):
        state = {key: torch.empty(shape) for key, shape in manifest("demo_unet_keys.json").items()}
        imported = build_unet_from_official(state)
        exported = build_unet_from_state_dict(imported.state_dict())
    assert_sizes(imported.config, UNET)
    assert_sizes(exported.config, UNET)
    heads = {
        layer.to_q.out_features: layer.heads
        for layer in imported.modules()
        if hasattr(layer, "to_q")
    }
    assert heads == {320: 5, 512: 8, 640: 10, 1280: 20}
