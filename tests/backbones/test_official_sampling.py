"""Noise levels and downloads of Wan and LTX, compared with what their authors' code does."""

import json
import math
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import FlowMatchEulerDiscreteScheduler, LTXPipeline
from PIL import Image
from safetensors.torch import load_file, save_file

from demo_t2v import motion_pipelines
from demo_t2v.core.errors import ModelError
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.outputs import MANIFEST
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.backbone_runs import load_runner, run, save_wan
from helpers.community_files import original_weights
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.tiny_ltx2 import ltx2_components, save_ltx2
from helpers.tiny_video_models import ltx_components
from helpers.variations import slow_except

SMALL = {"height": 64, "width": 64, "num_frames": 9}
SINGLE = "diffusion_pytorch_model.safetensors"


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("sampling")
    save_ltx2(root / "ltx2")
    save_ltx2(root / "distilled", distilled=True)
    return root


@pytest.fixture(scope="module")
def wan(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A separate fixture, because Wan supports older versions of diffusers than LTX-2."""
    return save_wan(tmp_path_factory.mktemp("sampling") / "a14b")


def get_sigmas(model: Path, **options: Any) -> np.ndarray:
    runner = load_runner(model, **options)

    def stop(*_: Any) -> None:
        raise StopIteration(runner.pipeline.scheduler.sigmas[:-1].numpy())

    runner.pipeline.transformer.register_forward_pre_hook(stop)
    with pytest.raises(StopIteration) as stopped:
        run(runner)
    return stopped.value.value


def shift_levels(levels: np.ndarray, shift: float) -> np.ndarray:
    return shift * levels / (1 + (shift - 1) * levels)


@pytest.mark.parametrize("name", ["ltx2", "distilled"])
@pytest.mark.parametrize(
    "size", slow_except([(512, 768, 121), (1088, 1920, 193), (1088, 1920, 241)], (1088, 1920, 241))
)
def test_ltx2_uses_the_fixed_shift_of_lightricks(root: Path, name: str, size: Any) -> None:
    """`LTX2Scheduler.execute(steps=40)` shifts by e^2.05, then stretches the last sigma to 0.1."""
    options = dict(zip(SMALL, size, strict=True))
    sigmas = get_sigmas(root / name, num_inference_steps=40, guidance_scale=3.0, **options)
    signal = 1 - shift_levels(np.linspace(1, 0, 41)[:-1], math.exp(2.05))
    np.testing.assert_allclose(sigmas, 1 - 0.9 * signal / signal[-1], atol=1e-6)
    assert sigmas[20] == pytest.approx(0.8769, abs=1e-4)


@pytest.mark.parametrize("size", [(32, 32, 5), (480, 832, 5), (720, 1280, 5)])
def test_wan_uses_the_official_sigmas(wan: Path, size: Any) -> None:
    """Wan's UniPC starts from 0.999, and the Lightning LoRAs' Euler sampler from 1."""
    options = dict(zip(SMALL, size, strict=True))
    sigmas = get_sigmas(wan, num_inference_steps=40, flow_shift=12.0, **options)
    np.testing.assert_allclose(sigmas, shift_levels(np.linspace(0.999, 0, 41)[:-1], 12), atol=8e-3)
    sigmas = get_sigmas(wan, scheduler="euler", flow_shift=5.0, **options)
    np.testing.assert_allclose(sigmas, [1, 0.9375, 0.833333, 0.625], atol=1e-6)


def test_one_step_of_ltx_and_ltx2_gives_finite_frames(root: Path, tmp_path: Path) -> None:
    scheduler = FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True, shift_terminal=0.1)
    LTXPipeline(**ltx_components() | {"scheduler": scheduler}).save_pretrained(tmp_path)
    for model in (root / "ltx2", tmp_path):
        assert np.isfinite(run(load_runner(model, num_inference_steps=1, **SMALL))).all()


def test_ltx_animates_an_image_in_bfloat16(tmp_path: Path) -> None:
    """The VAE stays in float32, which the diffusers pipeline does not expect."""
    LTXPipeline(**ltx_components()).save_pretrained(tmp_path / "ltx")
    Image.new("RGB", (64, 64)).save(tmp_path / "a.png")
    words = ("generate", "a", "--model", "ltx", "--image", "a.png", "--dtype", "bfloat16")
    done = in_process.run(
        tmp_path, *words, "--height", 64, "--width", 64, "--frames", 9, "--steps", 1
    )
    assert done.returncode == 0, done.stderr


def test_collapsed_schedule_is_refused(wan: Path) -> None:
    words = ("generate", "a", "--model", "a14b", "--flow-shift", "1e9")
    in_process.assert_refused(wan.parent, "noise levels of 40 steps are too close together", *words)


def test_ltx2_vocoder_runs_in_float32_and_cannot_cost_the_frames(root: Path) -> None:
    runner = load_runner(root / "ltx2", dtype="bfloat16", num_inference_steps=1, **SMALL)
    assert (runner.dtype, runner.pipeline.vocoder.dtype) == ("bfloat16", torch.float32)
    (video,) = runner.generate_videos([Job("1", "a dog", 0, 0)])
    assert video.audio is not None
    runner.pipeline.vocoder.register_forward_hook(lambda _m, _i, output: output * math.nan)
    (silent,) = runner.generate_videos([Job("1", "a dog", 0, 0)])
    assert silent.audio is None
    assert np.array_equal(silent.frames, video.frames)
    assert silent.has_lost_audio


def test_ltx2_videos_of_0_6_stay_finished_and_are_not_mixed_silently(
    root: Path, tmp_path: Path
) -> None:
    words = ("generate", "a", "--model", root / "ltx2", "--height", 64, "--width", 64)
    words += ("--frames", 9, "--steps", 1, "--guidance", 1, "--repeat")
    for count in (1, 2):
        assert in_process.run(tmp_path, *words, count).returncode == 0
    manifest = tmp_path / "outputs" / MANIFEST
    records = [json.loads(line) for line in manifest.read_text("utf-8").splitlines()]
    for record in records:
        del record["version"]
    manifest.write_text("".join(json.dumps(record) + "\n" for record in records))
    assert "0 generated, 2 already existed" in in_process.run(tmp_path, *words, 2).stderr
    assert in_process.run(tmp_path, *words, 3, "--out", "outputs").returncode == 2
    manifest.write_text("".join(json.dumps(r | {"sampling_revision": 1}) + "\n" for r in records))
    assert "1 generated, 2 already existed" in in_process.run(tmp_path, *words, 3).stderr


def test_ltx2_checkpoint_brings_its_own_connectors(tmp_path: Path, caplog: Any) -> None:
    model, parts = save_ltx2(tmp_path / "model", "2.3"), ltx2_components("2.3")
    prefix, file = "model.diffusion_model.", tmp_path / "distilled.safetensors"
    names = {"transformer_blocks": "transformer_1d_blocks", "norm_q": "q_norm", "norm_k": "k_norm"}
    for kind in ("video", "audio"):
        names[f"{kind}_text_proj_in"] = f"text_embedding_projection.{kind}_aggregate_embed"
        names[f"{kind}_connector"] = f"{prefix}{kind}_embeddings_connector"
    expected = {key: weight + 0.5 for key, weight in parts["connectors"].state_dict().items()}
    tensors = original_weights(parts["transformer"], prefix)
    tensors |= {".".join(names.get(p, p) for p in k.split(".")): w for k, w in expected.items()}
    save_file(tensors, file)
    loaded = load_runner(model, transformer=str(file), **SMALL).pipeline.connectors.state_dict()
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    assert not [record for record in caplog.records if record.name.startswith("demo_t2v")]

    projection = "text_embedding_projection.video_aggregate_embed.weight"
    save_file(tensors | {projection: torch.ones(2, 2)}, file := tmp_path / "other.safetensors")
    with pytest.raises(ModelError, match=r"The text connectors in .* do not match"):
        load_runner(model, transformer=str(file), **SMALL)
    del tensors[projection]
    save_file(tensors, file := tmp_path / "partial.safetensors")
    with pytest.raises(ModelError, match="lacks 1 tensors of the text connectors"):
        load_runner(model, transformer=str(file), **SMALL)

    # Transformer-only files have both connectors, but not the text projection.
    tensors = {key: weight for key, weight in tensors.items() if key.startswith(prefix)}
    save_file(tensors, file := tmp_path / "transformer_only.safetensors")
    own = load_file(model / "connectors" / SINGLE)
    expected |= {key: weight for key, weight in own.items() if "text_proj_in" in key}
    loaded = load_runner(model, transformer=str(file), **SMALL).pipeline.connectors.state_dict()
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    del tensors[f"{prefix}audio_embeddings_connector.learnable_registers"]
    save_file(tensors, file := tmp_path / "corrupt.safetensors")
    with pytest.raises(ModelError, match=r"lacks 1 tensors .* audio_connector.learnable_registers"):
        load_runner(model, transformer=str(file), **SMALL)


@pytest.mark.slow
@pytest.mark.parametrize("api", ["cli", "python"])
def test_only_the_indexed_ltx2_shards_are_downloaded(tmp_path: Path, api: str) -> None:
    """The layout is that of Lightricks/LTX-2.5-Diffusers."""
    model, parts = save_ltx2(tmp_path / "model"), ltx2_components()
    (model / "transformer" / SINGLE).unlink()
    unused = {f"connectors/{SINGLE}", f"diffusion_decoder/{SINGLE}"}
    for name, size in (("transformer", "40KB"), ("transformer", "80KB"), ("connectors", "20KB")):
        parts[name].save_pretrained(folder := tmp_path / size, max_shard_size=size)
        shutil.copytree(folder, model / name, dirs_exist_ok=True)
    unused |= {f"transformer/{file.name}" for file in tmp_path.glob("40KB/*.safetensors")}
    shutil.copytree(model / "vae", model / "diffusion_decoder")
    index = json.loads((model / "model_index.json").read_bytes())
    index["diffusion_decoder"] = ["diffusers", "LTX2VideoDiffusionDecoderModel"]
    (model / "model_index.json").write_text(json.dumps(index))
    shards = sorted(file.name for file in tmp_path.glob("80KB/*.safetensors"))
    assert [file.name for file in list_component_weight_files(model / "transformer")] == shards

    hub = type("Hub", (FolderHub,), {"folder": model, "sent": []})
    with serve(hub) as address, hub_at(address, tmp_path):
        if api == "cli":
            pipeline = resolve("org/name").load("cpu")
        else:
            pipeline = motion_pipelines.LTX2MotionPipeline.from_pretrained("org/name")
    assert not unused & {name for name, _ in hub.sent}
    torch.testing.assert_close(pipeline.transformer.state_dict(), parts["transformer"].state_dict())
