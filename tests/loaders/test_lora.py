"""LoRA: adapters are added, saved, loaded, weighted and removed."""

import json
import shutil
import subprocess
import sys
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from peft.utils import get_peft_model_state_dict
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import Tensor

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora import WEIGHT_NAME, adapter_file, add_lora
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process
from helpers.pipelines import changed, differ, in_one_step, latents_of, load_saved
from helpers.program import assert_one_line
from helpers.tiny_networks import tiny_unet

PROJECTIONS = {"to_q", "to_k", "to_v", "to_out.0", "ff.net.0.proj", "ff.net.2"}


def shake_adapters(pipeline: DemoPipeline) -> None:
    """Give what an adapter adds a random value: as made, it adds nothing."""
    generator = torch.Generator().manual_seed(1)
    for part in (pipeline.unet, pipeline.motion_encoder):
        for name, weight in part.named_parameters():
            if ".lora_B." in name:
                weight.data = torch.randn(weight.shape, generator=generator)


@pytest.fixture(scope="module")
def model(tiny_pipeline: DemoPipeline) -> DemoPipeline:
    """A model whose denoiser has one level, without adapters; no test changes it."""
    unet = tiny_unet(block_out_channels=(16,), attention=(True,))
    return in_one_step(changed(tiny_pipeline, unet=unet))


@pytest.fixture(scope="module")
def folder(model: DemoPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("model")
    model.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def base(model: DemoPipeline) -> Tensor:
    return latents_of(model)


def copied(model: DemoPipeline) -> DemoPipeline:
    """A pipeline with copies of the networks that adapters change."""
    networks = {name: deepcopy(getattr(model, name)) for name in ("unet", "motion_encoder")}
    return changed(model, **networks)


@pytest.fixture
def pipeline(model: DemoPipeline) -> DemoPipeline:
    return copied(model)


@pytest.fixture(scope="module")
def adapted(model: DemoPipeline) -> DemoPipeline:
    """The model with a motion adapter; no test changes it."""
    pipeline = copied(model)
    add_lora(pipeline.unet, pipeline.motion_encoder, "motion", rank=2, alpha=3)
    shake_adapters(pipeline)
    return pipeline


@pytest.fixture(scope="module")
def wanted(adapted: DemoPipeline) -> Tensor:
    return latents_of(adapted)


@pytest.fixture(scope="module")
def saved(adapted: DemoPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("adapter")
    adapted.save_lora_weights(folder)
    return folder


def test_a_new_adapter_changes_nothing_until_it_is_trained(
    pipeline: DemoPipeline, base: Tensor
) -> None:
    """Here one of all transformers."""
    linear = {
        name
        for name, layer in pipeline.unet.named_modules()
        if isinstance(layer, torch.nn.Linear) and "transformer_blocks" in name
    }
    add_lora(pipeline.unet, pipeline.motion_encoder, "all")
    assert not differ(latents_of(pipeline), base)
    names = get_peft_model_state_dict(pipeline.unet)
    assert {name.partition(".lora_")[0] for name in names} == linear
    shake_adapters(pipeline)
    assert differ(latents_of(pipeline), base)


def test_the_motion_adapter_is_on_what_demo_adds_and_nowhere_else(
    adapted: DemoPipeline, saved: Path, model: DemoPipeline
) -> None:
    layers = {name.partition(".lora_")[0] for name in load_file(saved / WEIGHT_NAME)}
    unet = {name for name in layers if name.startswith("unet.")}
    assert all(".motion_attentions." in name for name in unet)
    assert {p for p in PROJECTIONS if any(name.endswith(f".{p}") for name in unet)} == PROJECTIONS
    # The last of the encoder's two layers has no effect.
    attention = "motion_encoder.encoder.layers.0.self_attn"
    assert layers - unet == {f"{attention}.{p}_proj" for p in ("q", "k", "v", "out")}
    still = latents_of(model, motion_strength=0.0)
    assert not differ(latents_of(adapted, motion_strength=0.0), still)


def test_a_saved_adapter_has_a_strength(
    pipeline: DemoPipeline, saved: Path, wanted: Tensor, base: Tensor
) -> None:
    with pytest.raises(UserError, match=r"adapter_name 'style.v1': .*; take 'style_v1'"):
        pipeline.load_lora_weights(saved, "style.v1")
    pipeline.load_lora_weights(saved.parent, subfolder=saved.name, token=None)
    assert not differ(latents_of(pipeline), wanted)
    pipeline.set_adapters("default_0", 0.0)
    assert not differ(latents_of(pipeline), base)
    pipeline.set_adapters("default_0", 0.5)
    half = latents_of(pipeline)
    assert differ(half, base)
    assert differ(half, wanted)


def test_of_several_adapters_the_last_one_is_used(
    pipeline: DemoPipeline, saved: Path, wanted: Tensor, base: Tensor, tmp_path: Path
) -> None:
    tensors = load_file(saved / WEIGHT_NAME)
    pipeline.load_lora_weights(tensors, "first")  # alpha is the rank, 2, not 3
    pipeline.set_adapters("first", 1.5)
    assert not differ(latents_of(pipeline), wanted)
    pipeline.disable_lora()
    assert not differ(latents_of(pipeline), base)
    denoiser = {name: -tensor for name, tensor in tensors.items() if name.startswith("unet.")}
    pipeline.load_lora_weights(denoiser, "second")
    alone = latents_of(pipeline)
    assert differ(alone, base)
    pipeline.set_adapters(["first", "second"])
    both = latents_of(pipeline)
    assert differ(both, wanted)
    assert differ(both, alone)
    there = {"unet": ["first", "second"], "motion_encoder": ["first"]}
    assert pipeline.get_list_adapters() == there
    with pytest.raises(UserError, match="adapter_name None: cannot be saved; there are first, sec"):
        pipeline.save_lora_weights(tmp_path)
    with pytest.raises(UserError, match="adapter_name 'first': is taken; so are first, second"):
        pipeline.load_lora_weights(saved, "first")


def test_the_file_is_diffusers_own(
    adapted: DemoPipeline, pipeline: DemoPipeline, saved: Path, wanted: Tensor
) -> None:
    with safe_open(saved / WEIGHT_NAME, "pt") as stored:
        settings = json.loads(stored.metadata()["lora_adapter_metadata"])
    for part in ("unet", "motion_encoder"):
        assert (settings[f"{part}.r"], settings[f"{part}.lora_alpha"]) == (2, 3)
        # A path of this machine is private.
        assert settings[f"{part}.base_model_name_or_path"] is None
    pipeline.unet.load_lora_adapter(str(saved), prefix="unet", weight_name=WEIGHT_NAME)
    pipeline.motion_encoder = adapted.motion_encoder
    assert not differ(latents_of(pipeline), wanted)


def test_the_same_adapter_is_the_same_file(adapted: DemoPipeline, tmp_path: Path) -> None:
    """safetensors writes its metadata in one of several orders, at random."""
    files = [tmp_path / str(number) for number in range(6)]
    for folder in files:
        adapted.save_lora_weights(folder)
    assert len({(folder / WEIGHT_NAME).read_bytes() for folder in files}) == 1


def test_a_fused_adapter_is_part_of_the_model(
    pipeline: DemoPipeline, saved: Path, wanted: Tensor, tmp_path: Path
) -> None:
    pipeline.load_lora_weights(str(saved / WEIGHT_NAME))
    with pytest.raises(UserError, match="save_lora_weights"):
        pipeline.save_pretrained(tmp_path / "model")
    assert not (tmp_path / "model").exists()
    pipeline.fuse_lora(lora_scale=1.0)
    pipeline.unfuse_lora()
    assert not differ(latents_of(pipeline), wanted)
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    pipeline.save_pretrained(tmp_path / "model")
    assert not differ(latents_of(load_saved(tmp_path / "model")), wanted)


def test_without_its_last_adapter_a_model_has_its_own_layers(
    pipeline: DemoPipeline, saved: Path, base: Tensor
) -> None:
    names = list(pipeline.unet.state_dict())
    pipeline.load_lora_weights(saved, "one")
    pipeline.delete_adapters("one")
    assert pipeline.get_list_adapters() == {}
    assert list(pipeline.unet.state_dict()) == names
    assert not differ(latents_of(pipeline), base)


def test_a_compiled_denoiser_takes_no_adapter(pipeline: DemoPipeline, saved: Path) -> None:
    pipeline.unet._orig_mod = torch.nn.Identity()  # by which torch.compile wraps a network
    with pytest.raises(UserError, match=r"unet: is compiled; load adapters before torch\.compile"):
        pipeline.load_lora_weights(saved)


def test_it_loads_into_half_precision(folder: Path, saved: Path) -> None:
    pipeline = load_saved(folder, dtype=torch.bfloat16)
    before = latents_of(pipeline)
    pipeline.load_lora_weights(saved)
    assert pipeline.unet.dtype == pipeline.motion_encoder.dtype == torch.bfloat16
    assert differ(latents_of(pipeline), before)


FIRST = "unet.down_blocks.0.motion_attentions.0.transformer_blocks.0.attn1.to_k.lora_A.weight"
OTHER = FIRST.replace("to_k", "to_q")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {FIRST: None, OTHER: (2, 5), "text_encoder.x.lora_A.weight": (2, 2)},
            f"1 missing: {FIRST}; 1 surplus: text_encoder.x.lora_A.weight; "
            f"1 misshapen: {OTHER} (2, 5) should be (2, 16)",
        ),
        ({"unet.conv_in.lora_C.weight": (2, 2)}, "1 surplus: unet.conv_in.lora_C.weight"),
        ({f"unet.mid.{n}.lora_A.weight": (2, 2) for n in range(12)}, "12 surplus: unet.mid.0.lora"),
    ],
)
def test_a_file_of_other_tensors_is_refused_in_one_line(
    pipeline: DemoPipeline,
    saved: Path,
    tmp_path: Path,
    change: dict[str, tuple[int, int] | None],
    message: str,
) -> None:
    tensors, file = load_file(saved / WEIGHT_NAME), tmp_path / "changed.safetensors"
    tensors |= {name: torch.zeros(shape or ()) for name, shape in change.items()}
    tensors = {name: tensor for name, tensor in tensors.items() if change.get(name, 1)}
    with safe_open(saved / WEIGHT_NAME, "pt") as stored:
        save_file(tensors, file, stored.metadata())
    before = list(pipeline.unet.state_dict())
    with pytest.raises(UserError) as error:
        pipeline.load_lora_weights(file)
    text = str(error.value)
    assert text.startswith(f"{file}: ")
    assert message in text
    assert "\n" not in text
    assert text.count("lora_A") <= 10
    assert list(pipeline.unet.state_dict()) == before


def test_what_is_no_adapter_is_refused_in_one_line(
    pipeline: DemoPipeline, saved: Path, tmp_path: Path
) -> None:
    (tmp_path / "pickle.bin").write_bytes(b"\x80\x04K\x01.")
    for name, text in (("list", "[1]"), ("text", '{"unet.r": "x"}')):
        save_file(load_file(saved / WEIGHT_NAME), tmp_path / name, {"lora_adapter_metadata": text})
    for source, message in (
        (tmp_path / "nowhere", "there is no such adapter; use a file, a folder with"),
        (tmp_path, "there is no such adapter"),
        ("a/b/c", "there is no such adapter"),
        ("x/y.safetensors", "there is no such adapter"),  # the hub is not asked
        (tmp_path / "list", "is no JSON object"),
        (tmp_path / "text", "'<=' not supported"),
        ({}, "holds no tensors"),
    ):
        with pytest.raises(UserError, match=message):
            pipeline.load_lora_weights(source)
    with pytest.raises(UserError, match=r"pickle\.bin: is no complete safetensors file"):
        pipeline.load_lora_weights(tmp_path, weight_name="pickle.bin")
    with pytest.raises(UserError, match="adapter_name None: cannot be saved; there is no adapter"):
        pipeline.save_lora_weights(tmp_path)


def test_another_adapter_of_the_same_training_is_named(saved: Path, tmp_path: Path) -> None:
    """For a training's folder, and for a checkpoint that it has deleted."""
    checkpoints = tmp_path / "checkpoints"
    for step in (200, 300):
        shutil.copytree(saved, checkpoints / f"{step:08}")
    for source in (tmp_path, checkpoints / "00000100"):
        with pytest.raises(UserError, match=f"use {checkpoints}/00000300$"):
            adapter_file(source)
    shutil.copytree(saved, tmp_path / "final")
    with pytest.raises(UserError, match=f"use {tmp_path}/final$"):
        adapter_file(tmp_path)


def test_a_model_without_motion_takes_no_motion_adapter(pipeline: DemoPipeline) -> None:
    with pytest.raises(UserError, match="has no motion transformers"):
        add_lora(pipeline.unet, None, "motion")
    add_lora(pipeline.unet, None, "all")
    assert list(pipeline.get_list_adapters()) == ["unet"]


def test_the_command_line_adds_an_adapter_to_the_model(
    folder: Path, saved: Path, tmp_path: Path
) -> None:
    def generate(out: str, *words: str) -> subprocess.CompletedProcess[str]:
        options = ("--model", folder, "--out", out, "--format", "png", "--steps", 1)
        return in_process.run(
            tmp_path, "generate", "a car falls", "--lora", "mine", *options, *words
        )

    shutil.copytree(saved, tmp_path / "mine")
    for done in (generate("full"), generate("zero", "lora_strength=0")):
        assert done.returncode == 0, done.stderr
    full, zero = (
        [file.read_bytes() for file in sorted((tmp_path / out).rglob("*.png"))]
        for out in ("full", "zero")
    )
    assert len(full) == 4
    assert full != zero
    made = json.loads((tmp_path / "full/manifest.jsonl").read_text())["settings"]
    assert (made["lora"], made["lora_strength"]) == ("mine", 1)
    (tmp_path / "mine" / WEIGHT_NAME).write_bytes(b"trained once more")
    assert_one_line(generate("full"), 2, "made with lora_hash")


def test_without_peft_only_lora_is_missing(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    monkeypatch.setattr("diffusers.utils.import_utils._peft_available", False)
    monkeypatch.setattr("demo_t2v.loaders.lora.USE_PEFT_BACKEND", False)
    pipeline = load_saved(folder)
    latents_of(pipeline)
    pipeline.save_pretrained(tmp_path)
    for call in (
        lambda: pipeline.load_lora_weights("adapter"),
        lambda: pipeline.save_lora_weights("adapter"),
        lambda: add_lora(pipeline.unet, pipeline.motion_encoder),
    ):
        with pytest.raises(UserError, match=r"^LoRA needs peft: pip install 'peft\S+'$"):
            call()
