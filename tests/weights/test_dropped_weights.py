"""An export in the official format is refused if it would drop a fine-tuned text encoder or VAE."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.core.errors import ModelError
from demo_t2v.weights.convert.exporter import check_dropped_weights
from demo_t2v.weights.convert.files import AUTOENCODER, CLIP
from demo_t2v.weights.convert.key_maps import build_vae_from_state_dict, convert_vae_from_official
from demo_t2v.weights.convert.openclip import convert_to_openclip
from helpers.published_layout import clip, write_published


@pytest.fixture
def encoder(tmp_path: Path) -> dict[str, Tensor]:
    """The float32 weights of a text encoder, which are also saved as an OpenCLIP file."""
    weights = {
        name: torch.randn(w.shape) / 50 for name, w in clip(False).text_model.state_dict().items()
    }
    torch.save(convert_to_openclip(weights), tmp_path / CLIP)
    return weights


def check(folder: Path, weights: dict[str, Tensor], component: str = "content_encoder") -> None:
    (folder / component).mkdir()
    save_file(
        {name: w.clone() for name, w in weights.items()}, folder / component / "model.safetensors"
    )
    check_dropped_weights(folder, folder / CLIP, folder / AUTOENCODER)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_rounding_and_the_unused_layer_are_ignored(tmp_path, encoder, caplog, dtype) -> None:
    encoder["encoder.layers.1.mlp.fc1.weight"].zero_()
    check(tmp_path, {name: w.to(dtype).float() for name, w in encoder.items()})
    assert not caplog.text


@pytest.mark.parametrize(
    ("component", "layer"),
    [
        ("content_encoder", "embeddings.token_embedding"),
        ("content_encoder", "final_layer_norm"),
        ("text_encoder", "encoder.layers.0.self_attn.k_proj"),
    ],
)
def test_small_change_in_one_row_is_refused(tmp_path, encoder, component, layer) -> None:
    encoder[f"{layer}.weight"][3] += 1e-5
    with pytest.raises(ModelError, match="text encoder"):
        check(tmp_path, encoder, component)


def test_missing_original_is_reported(tmp_path, encoder, caplog) -> None:
    (tmp_path / CLIP).unlink()
    check(tmp_path, encoder)
    assert "with `--clip`" in caplog.text


def test_fine_tuned_vae_is_refused(tmp_path) -> None:
    state = write_published(tmp_path, AUTOENCODER)[AUTOENCODER]
    weights = convert_vae_from_official(state, build_vae_from_state_dict(state))
    with pytest.raises(ModelError, match="VAE differs"):
        check(tmp_path, weights | {"decoder.conv_out.bias": torch.ones(3)}, "vae")
