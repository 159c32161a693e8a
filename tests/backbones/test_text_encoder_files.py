"""The text encoder weights and chat templates of Wan and LTX models."""

from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from diffusers import WanPipeline
from safetensors.torch import load, save_file

from demo_t2v.core.errors import ModelError
from demo_t2v.loaders.fingerprint import compute_fingerprint
from demo_t2v.motion_pipelines import LTXMotionPipeline
from helpers.backbone_runs import load_runner
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.tiny_video_models import wan_components


@pytest.mark.parametrize(
    ("old", "new", "missing"),
    [
        ("", "", None),
        ("shared", "encoder.embed_tokens", None),  # tied weights
        ("encoder.block", "blocks", "encoder.block."),
        ("shared", "token_embedding", "encoder.embed_tokens.weight"),
    ],
)
def test_random_text_encoder_weights_are_refused(tmp_path, old, new, missing):
    WanPipeline(**wan_components()).save_pretrained(tmp_path)
    file = tmp_path / "text_encoder/model.safetensors"
    weights = {key.replace(old, new): value for key, value in load(file.read_bytes()).items()}
    weights["unused"] = weights["encoder.final_layer_norm.weight"].clone()
    save_file(weights, file)
    with pytest.raises(ModelError, match=rf"missing \({missing}") if missing else nullcontext():
        load_runner(tmp_path, height=32, width=32, num_frames=9)


@pytest.mark.parametrize(
    ("component", "scale"), [("text_encoder", "scale_weight"), ("transformer", "weight_scale")]
)
def test_ignored_fp8_scales_are_refused(tmp_path, component, scale):
    WanPipeline(**wan_components()).save_pretrained(tmp_path)
    (file,) = (tmp_path / component).glob("*.safetensors")
    weights = load(file.read_bytes())
    key = min(key for key in weights if key.endswith("q.weight"))
    weights[key.removesuffix("weight") + scale] = torch.tensor(0.5)
    save_file(weights, file)
    with pytest.raises(ModelError, match=f"{component} has quantized weights"):
        load_runner(tmp_path, height=32, width=32, num_frames=9)


def test_chat_template_is_downloaded_but_not_hashed(tmp_path):
    folder = tmp_path / "repository"
    (folder / "processor").mkdir(parents=True)
    (folder / "model_index.json").write_text('{"processor": ["transformers", "Gemma3Processor"]}')
    fingerprint = compute_fingerprint(folder)
    (folder / "processor/chat_template.jinja").write_text("{{ messages }}")
    handler = type("Hub", (FolderHub,), {"folder": folder, "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        downloaded = Path(LTXMotionPipeline.download("org/name"))
    assert (downloaded / "processor/chat_template.jinja").is_file()
    assert compute_fingerprint(downloaded) == fingerprint
