"""Adding, saving, loading, scaling and removing LoRAs."""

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
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process
from helpers.loras import make_pipeline
from helpers.pipelines import changed, differ, latents_of, load_saved
from helpers.program import assert_one_line
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.systems import path_pattern

PROJECTIONS = {"to_q", "to_k", "to_v", "to_out.0", "ff.net.0.proj", "ff.net.2"}


def randomize_loras(pipeline: DemoPipeline) -> None:
    """Randomize the B matrices, which start at zero."""
    generator = torch.Generator().manual_seed(1)
    for part in (pipeline.unet, pipeline.motion_encoder):
        for name, weight in part.named_parameters():
            if ".lora_B." in name:
                weight.data = torch.randn(weight.shape, generator=generator)


@pytest.fixture(scope="module")
def model() -> DemoPipeline:
    """A read-only pipeline with a single-level UNet and no LoRA."""
    return make_sensitive_pipeline()


@pytest.fixture(scope="module")
def folder(model: DemoPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("model")
    model.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def base(model: DemoPipeline) -> Tensor:
    return latents_of(model)


def copied(model: DemoPipeline) -> DemoPipeline:
    """Return a pipeline with its own copies of the components that LoRAs modify."""
    networks = {name: deepcopy(getattr(model, name)) for name in ("unet", "motion_encoder")}
    return changed(model, **networks)


@pytest.fixture
def pipeline(model: DemoPipeline) -> DemoPipeline:
    return copied(model)


@pytest.fixture(scope="module")
def adapted(model: DemoPipeline) -> DemoPipeline:
    """A read-only copy of `model` with a motion LoRA."""
    pipeline = copied(model)
    add_lora(pipeline.unet, pipeline.motion_encoder, "motion", rank=2, alpha=3)
    randomize_loras(pipeline)
    return pipeline


@pytest.fixture(scope="module")
def expected(adapted: DemoPipeline) -> Tensor:
    return latents_of(adapted)


@pytest.fixture(scope="module")
def saved(adapted: DemoPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("adapter")
    adapted.save_lora_weights(folder)
    return folder


def test_untrained_lora_does_not_change_the_output() -> None:
    pipeline = make_pipeline()
    base = latents_of(pipeline)
    linear = {
        name
        for name, layer in pipeline.unet.named_modules()
        if isinstance(layer, torch.nn.Linear) and "transformer_blocks" in name
    }
    add_lora(pipeline.unet, pipeline.motion_encoder, "all")
    assert not differ(latents_of(pipeline), base)
    names = get_peft_model_state_dict(pipeline.unet)
    assert {name.partition(".lora_")[0] for name in names} == linear
    randomize_loras(pipeline)
    assert differ(latents_of(pipeline), base)


def test_motion_lora_adapts_every_block_with_a_default_scale_of_one() -> None:
    pipeline = make_pipeline()
    add_lora(pipeline.unet, pipeline.motion_encoder, "motion", rank=3)
    for name, layer in pipeline.unet.named_modules():
        if name.endswith("to_q"):
            expected = {"default": 1} if "motion_attentions" in name else None
            assert getattr(layer, "scaling", None) == expected, name


def test_motion_lora_adapts_only_the_motion_branch(
    adapted: DemoPipeline, saved: Path, model: DemoPipeline
) -> None:
    layers = {name.partition(".lora_")[0] for name in load_file(saved / LORA_WEIGHTS)}
    unet = {name for name in layers if name.startswith("unet.")}
    assert all(".motion_attentions." in name for name in unet)
    assert {p for p in PROJECTIONS if any(name.endswith(f".{p}") for name in unet)} == PROJECTIONS
    # The second of the encoder's two layers is unused.
    attention = "motion_encoder.encoder.layers.0.self_attn"
    assert layers - unet == {f"{attention}.{p}_proj" for p in ("q", "k", "v", "out")}
    still = latents_of(model, motion_strength=0.0)
    assert not differ(latents_of(adapted, motion_strength=0.0), still)


def test_loaded_lora_can_be_scaled(
    pipeline: DemoPipeline, saved: Path, expected: Tensor, base: Tensor
) -> None:
    with pytest.raises(UserError, match=r"adapter_name='style.v1' .* Use 'style_v1'"):
        pipeline.load_lora_weights(saved, "style.v1")
    pipeline.load_lora_weights(saved.parent, subfolder=saved.name, token=None)
    assert not differ(latents_of(pipeline), expected)
    pipeline.set_adapters("default_0", 0.0)
    assert not differ(latents_of(pipeline), base)
    pipeline.set_adapters("default_0", 0.5)
    half = latents_of(pipeline)
    assert differ(half, base)
    assert differ(half, expected)


def test_last_loaded_lora_is_active(
    pipeline: DemoPipeline, saved: Path, expected: Tensor, base: Tensor, tmp_path: Path
) -> None:
    tensors = load_file(saved / LORA_WEIGHTS)
    pipeline.load_lora_weights(tensors, "first")  # alpha is the rank, 2, not 3
    pipeline.set_adapters("first", 1.5)
    assert not differ(latents_of(pipeline), expected)
    pipeline.disable_lora()
    assert not differ(latents_of(pipeline), base)
    denoiser = {name: -tensor for name, tensor in tensors.items() if name.startswith("unet.")}
    pipeline.load_lora_weights(denoiser, "second")
    alone = latents_of(pipeline)
    assert differ(alone, base)
    pipeline.set_adapters(["first", "second"])
    both = latents_of(pipeline)
    assert differ(both, expected)
    assert differ(both, alone)
    loaded = {"unet": ["first", "second"], "motion_encoder": ["first"]}
    assert pipeline.get_list_adapters() == loaded
    with pytest.raises(UserError, match=r"adapter_name=None. Choose one of: first, second"):
        pipeline.save_lora_weights(tmp_path)
    with pytest.raises(UserError, match=r"'first' is already in use. .*: first, second"):
        pipeline.load_lora_weights(saved, "first")


def test_saved_file_uses_the_diffusers_format(
    adapted: DemoPipeline, pipeline: DemoPipeline, saved: Path, expected: Tensor
) -> None:
    with safe_open(saved / LORA_WEIGHTS, "pt") as stored:
        settings = json.loads(stored.metadata()["lora_adapter_metadata"])
    for part in ("unet", "motion_encoder"):
        assert (settings[f"{part}.r"], settings[f"{part}.lora_alpha"]) == (2, 3)
        # Local paths must not leak into the file.
        assert settings[f"{part}.base_model_name_or_path"] is None
    pipeline.unet.load_lora_adapter(str(saved), prefix="unet", weight_name=LORA_WEIGHTS)
    pipeline.motion_encoder = adapted.motion_encoder
    assert not differ(latents_of(pipeline), expected)


def test_saving_is_deterministic(adapted: DemoPipeline, tmp_path: Path) -> None:
    """By default, safetensors writes metadata keys in random order."""
    files = [tmp_path / str(number) for number in range(6)]
    for folder in files:
        adapted.save_lora_weights(folder)
    assert len({(folder / LORA_WEIGHTS).read_bytes() for folder in files}) == 1


def test_fused_lora_is_saved_with_the_model(
    pipeline: DemoPipeline, saved: Path, expected: Tensor, tmp_path: Path
) -> None:
    pipeline.load_lora_weights(str(saved / LORA_WEIGHTS))
    with pytest.raises(UserError, match="save_lora_weights"):
        pipeline.save_pretrained(tmp_path / "model")
    assert not (tmp_path / "model").exists()
    pipeline.fuse_lora(lora_scale=1.0)
    pipeline.unfuse_lora()
    assert not differ(latents_of(pipeline), expected)
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    pipeline.save_pretrained(tmp_path / "model")
    assert not differ(latents_of(load_saved(tmp_path / "model")), expected)


def test_deleting_the_last_lora_restores_the_original_layers(
    pipeline: DemoPipeline, saved: Path, base: Tensor
) -> None:
    names = list(pipeline.unet.state_dict())
    pipeline.load_lora_weights(saved, "one")
    pipeline.delete_adapters("one")
    assert pipeline.get_list_adapters() == {}
    assert list(pipeline.unet.state_dict()) == names
    assert not differ(latents_of(pipeline), base)


def test_compiled_unet_rejects_lora(pipeline: DemoPipeline, saved: Path) -> None:
    pipeline.unet = torch.compile(pipeline.unet, backend="eager")
    with pytest.raises(UserError, match=r"`unet` is already compiled.* torch\.compile"):
        pipeline.load_lora_weights(saved)


def test_lora_loads_into_half_precision_model(folder: Path, saved: Path) -> None:
    pipeline = load_saved(folder, dtype=torch.bfloat16)
    before = latents_of(pipeline)
    pipeline.load_lora_weights(saved)
    assert pipeline.unet.dtype == pipeline.motion_encoder.dtype == torch.bfloat16
    assert differ(latents_of(pipeline), before)


FIRST = "unet.mid_block.motion_attentions.0.transformer_blocks.0.attn1.to_k.lora_A.weight"
OTHER = FIRST.replace("to_k", "to_q")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {FIRST: None, OTHER: (2, 5), "text_encoder.x.lora_A.weight": (2, 2)},
            f"1 missing: {FIRST}; 1 unexpected: text_encoder.x.lora_A.weight; "
            f"1 mismatched: {OTHER} (2, 5) should be (2, 16)",
        ),
        ({"unet.conv_in.lora_C.weight": (2, 2)}, "1 unexpected: unet.conv_in.lora_C.weight"),
        (
            {f"unet.mid.{n}.lora_A.weight": (2, 2) for n in range(12)},
            "12 unexpected: unet.mid.0.lora",
        ),
    ],
)
def test_mismatched_tensors_give_a_one_line_error(
    pipeline: DemoPipeline,
    saved: Path,
    tmp_path: Path,
    change: dict[str, tuple[int, int] | None],
    message: str,
) -> None:
    tensors, file = load_file(saved / LORA_WEIGHTS), tmp_path / "changed.safetensors"
    tensors |= {name: torch.zeros(shape or ()) for name, shape in change.items()}
    tensors = {name: tensor for name, tensor in tensors.items() if change.get(name, 1)}
    with safe_open(saved / LORA_WEIGHTS, "pt") as stored:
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


def test_invalid_lora_source_is_rejected(
    pipeline: DemoPipeline, saved: Path, tmp_path: Path
) -> None:
    (tmp_path / "pickle.bin").write_bytes(b"\x80\x04K\x01.")
    for name, text in (("list", "[1]"), ("text", '{"unet.lora_alpha": "x"}')):
        save_file(load_file(saved / LORA_WEIGHTS), tmp_path / name, {"lora_adapter_metadata": text})
    for source, message in (
        (tmp_path / "nowhere", "Could not find the LoRA .*. Use a file, a folder that contains"),
        (tmp_path, "Could not find the LoRA"),
        ("a/b/c", "Could not find the LoRA"),
        ("x/y.safetensors", "Could not find the LoRA"),  # must not query the Hub
        (tmp_path / "list", "must be a JSON object"),
        (tmp_path / "text", "must be numeric"),
        ({}, "No LoRA tensors"),
    ):
        with pytest.raises(UserError, match=message):
            pipeline.load_lora_weights(source)
    with pytest.raises(UserError, match=r"pickle\.bin.* PyTorch file"):
        pipeline.load_lora_weights(tmp_path, weight_name="pickle.bin")
    with pytest.raises(UserError, match=r"adapter_name=None. No LoRA is loaded"):
        pipeline.save_lora_weights(tmp_path)


def test_run_folder_stands_for_its_latest_lora(saved: Path, tmp_path: Path) -> None:
    checkpoints = tmp_path / "checkpoints"
    for step in (200, 300):
        shutil.copytree(saved, checkpoints / f"{step:08}")
    assert find_lora_file(tmp_path).parent == checkpoints / "00000300"
    with pytest.raises(UserError, match=rf"latest is in {path_pattern(checkpoints)}.00000300"):
        find_lora_file(checkpoints / "00000100")
    shutil.copytree(saved, tmp_path / "final")
    assert find_lora_file(tmp_path).parent == tmp_path / "final"


def test_model_without_motion_branch_rejects_motion_lora(pipeline: DemoPipeline) -> None:
    with pytest.raises(UserError, match="requires motion transformers"):
        add_lora(pipeline.unet, None, "motion")
    add_lora(pipeline.unet, None, "all")
    assert list(pipeline.get_list_adapters()) == ["unet"]


def test_cli_applies_lora(folder: Path, saved: Path, tmp_path: Path) -> None:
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
    made = json.loads((tmp_path / "full/manifest.jsonl").read_text("utf-8"))["settings"]
    assert (made["lora"], made["lora_strength"]) == ("mine", 1)
    (tmp_path / "mine" / LORA_WEIGHTS).write_bytes(b"trained once more")
    assert_one_line(generate("full"), 2, "generated with lora_hash")


def test_only_lora_features_require_peft(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    monkeypatch.setattr("diffusers.utils.import_utils._peft_available", False)
    monkeypatch.setattr("demo_t2v.loaders.lora.demo.USE_PEFT_BACKEND", False)
    pipeline = load_saved(folder)
    latents_of(pipeline)
    pipeline.save_pretrained(tmp_path)
    for call in (
        lambda: pipeline.load_lora_weights("adapter"),
        lambda: pipeline.save_lora_weights("adapter"),
        lambda: add_lora(pipeline.unet, pipeline.motion_encoder),
    ):
        with pytest.raises(
            UserError, match=r"requires peft\. Install it with: pip install .peft\S+$"
        ):
            call()
