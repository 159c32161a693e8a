"""Model folders that also contain unrelated files, or the files of an earlier save."""

import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch

from demo_t2v.loaders.hub_files import list_unused_weights
from demo_t2v.loaders.model_folder import has_weights, infer_variant
from demo_t2v.motion_pipelines import LTXMotionPipeline
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import load_pipeline
from helpers.systems import needs_linux, needs_windows
from helpers.tiny_video_models import ltx_components

SHARDED = {"max_shard_size": "10KB"}


@pytest.mark.parametrize("variant", [None, pytest.param("fp16", marks=pytest.mark.slow)])
def test_only_components_decide_what_is_loaded(flat_folder, tmp_path, variant):
    folder = shutil.copytree(flat_folder, tmp_path / "model")
    for file in list(folder.glob("*/*.safetensors")) if variant else ():
        file.rename(file.with_suffix(".fp16.safetensors"))
    others = ("loras/style_v1.0.safetensors", "tokens/a.bin", "partial/a.safetensors")
    for name in (*others, "backup/config.json", "backup/model.bf16.safetensors"):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()
    assert infer_variant(folder) == variant
    assert has_weights(folder)
    load_pipeline(str(folder), "cpu")


def test_only_components_decide_what_is_downloaded():
    needed = ["model_index.json", "unet/config.json", "unet/a.fp16.safetensors"]
    others = ["loras/style_v1.0.safetensors", "model-v0.9.safetensors"]
    assert set(list_unused_weights([*needed, *others])) == set(others)


@pytest.mark.parametrize(
    ("kind", "before", "after", "variant"),
    [
        (LTXMotionPipeline, SHARDED, {}, None),
        pytest.param(DemoPipeline, SHARDED, {}, None, marks=pytest.mark.slow),
        pytest.param(DemoPipeline, {}, SHARDED, None, marks=pytest.mark.slow),
        (LTXMotionPipeline, {}, SHARDED, "ema"),
        pytest.param(LTXMotionPipeline, SHARDED, {}, "ema", marks=pytest.mark.slow),
        pytest.param(DemoPipeline, {}, {}, None, marks=needs_windows),
        pytest.param(DemoPipeline, SHARDED, SHARDED, None, marks=pytest.mark.slow),
    ],
)
def test_saving_over_a_model_replaces_its_weights(
    flat_folder, tmp_path, kind, before, after, variant
):
    first = kind.from_pretrained(flat_folder) if kind is DemoPipeline else kind(**ltx_components())
    first.save_pretrained(tmp_path, variant=variant, **before)
    assert any(tmp_path.glob("*/model.*index*")) == bool(before)
    other_variant = tmp_path / "vae" / "diffusion_pytorch_model.fp16.safetensors"
    other_variant.touch()
    pipeline = kind.from_pretrained(tmp_path, variant=variant)
    models = {k: v for k, v in pipeline.components.items() if isinstance(v, torch.nn.Module)}
    for model in models.values():
        next(model.parameters()).data += 1
    pipeline.save_pretrained(tmp_path, variant=variant, **after)
    loaded = kind.from_pretrained(tmp_path, variant=variant)
    for name, model in models.items():
        assert all(map(torch.equal, model.parameters(), getattr(loaded, name).parameters())), name
    assert other_variant.exists()


@needs_linux("the list of mapped files")
def test_saving_releases_the_loaded_files_if_the_system_locks_them(tmp_path, monkeypatch):
    monkeypatch.setattr("demo_t2v.loaders.save_mixin.LOCKS_OPEN_FILES", True)
    LTXMotionPipeline(**ltx_components()).save_pretrained(tmp_path)
    pipeline, maps = LTXMotionPipeline.from_pretrained(tmp_path), Path("/proc/self/maps")
    assert str(tmp_path) in maps.read_text()
    pipeline.save_pretrained(tmp_path)
    assert str(tmp_path) not in maps.read_text()


@pytest.mark.parametrize(("before", "after"), [({}, {}), (SHARDED, {}), ({}, SHARDED)])
def test_old_safetensors_do_not_hide_bin_files(tmp_path, before, after):
    pipeline = LTXMotionPipeline(**ltx_components())
    pipeline.save_pretrained(tmp_path, **before)
    pipeline.save_pretrained(tmp_path, variant="ema")
    weight = next(pipeline.transformer.parameters())
    weight.data += 1
    pipeline.save_pretrained(tmp_path, safe_serialization=False, **after)
    assert not any(tmp_path.glob("transformer/*model.safetensors*"))
    assert any(tmp_path.glob("transformer/*.ema.safetensors"))
    if not after:  # diffusers cannot load sharded .bin files
        assert torch.equal(
            next(pipeline.from_pretrained(tmp_path).transformer.parameters()), weight
        )


def test_saving_keeps_the_shards_of_other_variants(tmp_path):
    pipeline = LTXMotionPipeline(**ltx_components())
    pipeline.save_pretrained(tmp_path, variant="ema", **SHARDED)
    shards = {file: file.read_bytes() for file in tmp_path.glob("*/*.ema-*")}
    assert shards
    failure = mock.patch.object(pipeline.vae, "save_pretrained", side_effect=OSError("disk full"))
    with failure, pytest.raises(OSError, match="disk full"):
        pipeline.save_pretrained(tmp_path)
    pipeline.save_pretrained(tmp_path)
    assert {file: file.read_bytes() for file in tmp_path.glob("*/*.ema-*")} == shards
    pipeline.save_pretrained(tmp_path, True, "ema")
    assert not any(tmp_path.glob("*/*.ema-*"))


@pytest.mark.parametrize("kind", [LTXMotionPipeline, DemoPipeline])
def test_push_to_hub_uploads_the_finished_folder(
    flat_folder, tmp_path, tmp_path_factory, monkeypatch, kind
):
    def read_folder():
        return {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}

    uploaded = {}
    monkeypatch.setattr(
        "diffusers.utils.hub_utils.upload_folder", lambda **_: uploaded.update(read_folder())
    )
    for name in ("create_repo", "load_or_create_model_card", "populate_model_card"):
        monkeypatch.setattr(f"diffusers.pipelines.pipeline_utils.{name}", mock.MagicMock())
    source = flat_folder
    if kind is LTXMotionPipeline:
        source = tmp_path_factory.mktemp("ltx")
        kind(**ltx_components()).save_pretrained(source)
    pipe = kind.from_pretrained(source)
    assert "_name_or_path" in pipe.vae.config
    for variant in (None, "ema"):
        pipe.vae.save_pretrained(tmp_path / "vae", variant=variant, **SHARDED)
    stale_index = tmp_path / "vae/diffusion_pytorch_model.safetensors.index.json"
    assert stale_index.exists()
    card = tmp_path / "README.md"
    card.write_text("My card")
    template = mock.Mock(save=lambda path: Path(path).write_text("Template"))
    monkeypatch.setattr(
        "diffusers.pipelines.pipeline_utils.populate_model_card", lambda _: template
    )
    pipe.save_pretrained(tmp_path, push_to_hub=True, repo_id="org/name")
    assert uploaded[card] == b"My card"
    assert uploaded == read_folder()
    assert stale_index not in uploaded
    assert {file.suffix for file in uploaded if ".ema-" in file.name} == {".safetensors"}
    assert not any(b"_name_or_path" in content for content in uploaded.values())


def test_failed_save_keeps_the_previous_weights(tmp_path):
    def fill_disk(*_, **__):
        (tmp_path / "vae/diffusion_pytorch_model.safetensors.index.json").touch()
        raise OSError("No space left on device")

    pipe = LTXMotionPipeline(**ltx_components())
    pipe.vae.save_pretrained(tmp_path / "vae")
    pipe.vae.save_pretrained(tmp_path / "vae", variant="ema", **SHARDED)
    weights = set(tmp_path.glob("vae/*.safetensors"))
    pipe.vae.save_pretrained = fill_disk
    with pytest.raises(OSError, match="No space"):
        pipe.save_pretrained(tmp_path, **SHARDED)
    pipe.save_config(tmp_path, False)  # must not finish the failed save
    assert set(tmp_path.glob("vae/*.safetensors")) == weights
