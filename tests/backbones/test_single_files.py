"""`--transformer`: GGUF, fp8 and unquantized single files, and models in their authors' layout."""

import json
import shutil
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import GGUFQuantizationConfig, WanPipeline, WanTransformer3DModel
from safetensors.torch import save_file

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, ModelError, UserError
from demo_t2v.loaders.components import DTYPE
from demo_t2v.models.float8 import Float8Linear
from demo_t2v.weights import custom_weights
from demo_t2v.weights.memory import collect_component_infos, get_weight_bytes, iter_plans
from demo_t2v.weights.resolve import resolve, resolve_for_config
from demo_t2v.weights.single_file import inspect_single_file, load_single_file
from helpers import in_process
from helpers.backbone_runs import (
    FLAGS,
    load_runner,
    offload_groups_on_cpu,
    run,
    run_diffusers,
    save_wan,
    wide_transformer,
)
from helpers.community_files import (
    original_name,
    original_weights,
    quantize_fp8,
    save_gguf,
    save_lora,
)
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.program import assert_one_line
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_video_models import ltx_components
from helpers.variations import extended

PREFIX = "model.diffusion_model."


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Models, and files whose weights differ from the models' own."""
    root = tmp_path_factory.mktemp("single")
    save_wan(root / "a14b")
    save_wan(root / "wan", experts=1)
    for name in ("high", "low"):
        save_gguf(root / f"{name}.gguf", original_weights(wide_transformer()))
    stored, decoded = quantize_fp8(original_weights(wide_transformer()), "scale_weight")
    save_file(stored, root / "scaled.safetensors")
    save_file(decoded, root / "decoded.safetensors")
    save_lora(root / "lora.safetensors", wide_transformer())
    return root


def load_with_diffusers(file: Path, model: Path, dtype: torch.dtype = torch.float32) -> Any:
    quantization = GGUFQuantizationConfig(dtype) if file.suffix == ".gguf" else None
    options = {"config": str(model), "subfolder": "transformer", "torch_dtype": dtype}
    return WanTransformer3DModel.from_single_file(
        str(file), quantization_config=quantization, **options
    )


def load(file: Path, transformer: Any, dtype: torch.dtype = torch.float32) -> Any:
    transformer.save_config(file.parent)
    inspected = inspect_single_file(file, transformer, "model")
    return load_single_file(inspected, type(transformer), file.parent, dtype)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", extended("bfloat16")])
def test_gguf_experts_with_a_lora_equal_diffusers(root: Path, dtype: str) -> None:
    files = {"transformer": root / "high.gguf", "transformer_2": root / "low.gguf"}
    precision, lora = getattr(torch, dtype), root / "lora.safetensors"
    options = {name: str(file) for name, file in files.items()}
    runner = load_runner(root / "a14b", dtype=dtype, **options)
    pipeline = WanPipeline.from_pretrained(
        root / "a14b",
        **{DTYPE: {"default": precision, "vae": torch.float32}},
        **{name: load_with_diffusers(f, root / "a14b", precision) for name, f in files.items()},
    )
    assert np.array_equal(run(runner), run_diffusers(pipeline))
    runner = load_runner(root / "a14b", dtype=dtype, lora=str(lora), lora_expert="low", **options)
    pipeline.load_lora_weights(lora, load_into_transformer_2=True)
    frames = run(runner)
    # On a quantized layer, diffusers keeps the LoRA in the dtype of its file.
    assert np.abs(frames - run_diffusers(pipeline)).max() <= (0 if dtype == "float32" else 0.05)
    offload_groups_on_cpu(runner.pipeline)
    assert np.array_equal(run(runner), frames)


@pytest.mark.parametrize(
    ("model", "option", "name", "is_refused"),
    [
        ("a14b", "transformer", "a_low_noise.gguf", True),
        ("a14b", "transformer_2", "HighNoise/a.gguf", True),
        ("a14b", "transformer_2", "a_low_noise.gguf", False),
        ("a14b", "transformer", "Wan2_2-T2V-A14B-LOW_Q8_0.gguf", True),
        ("a14b", "transformer_2", "Wan2_2-T2V-A14B-LOW_Q8_0.gguf", False),
        ("a14b", "transformer", "LOW_ANGLE_shot.gguf", False),
        ("wan", "transformer", "a_low_noise.gguf", False),
    ],
)
def test_file_named_for_the_other_expert_is_refused(
    root: Path, tmp_path: Path, model: str, option: str, name: str, is_refused: bool
) -> None:
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    shutil.copy(root / "low.gguf", file)
    with pytest.raises(ConfigError, match="is named for the") if is_refused else nullcontext():
        resolve_for_config(InferenceConfig(model=str(root / model), **{option: str(file)}))


def test_scaled_fp8_file_equals_its_decoded_weights(root: Path) -> None:
    """The weights stay in fp8, but the LoRA does not. diffusers would ignore the scales."""
    file, lora = root / "scaled.safetensors", root / "lora.safetensors"
    runner = load_runner(root / "wan", transformer=str(file), lora=str(lora), fp8=True)
    decoded = load_with_diffusers(root / "decoded.safetensors", root / "wan")
    pipeline = WanPipeline.from_pretrained(root / "wan", transformer=decoded)
    pipeline.load_lora_weights(lora)
    assert np.array_equal(run(runner), run_diffusers(pipeline))
    layer = runner.pipeline.transformer.blocks[0].attn1.to_q
    assert layer.weight.element_size() == 1
    assert layer.lora_A["lora_0"].weight.dtype == torch.float32


@pytest.mark.parametrize("per_row", [False, True])
def test_fp8_scales_outside_the_blocks_are_applied(tmp_path: Path, per_row: bool) -> None:
    """Covers a convolution, a linear layer that stays in float32, and the output layer."""
    transformer, file = wide_transformer(), tmp_path / "file.safetensors"
    stored, _ = quantize_fp8(original_weights(transformer), "scale_weight")
    expected = {}
    for name in ("patch_embedding", "condition_embedder.time_embedder.linear_1", "proj_out"):
        key = original_name(transformer, name)
        weight = stored[f"{key}.weight"]
        dims = tuple(range(1 if per_row else 0, weight.ndim))
        scale = weight.abs().amax(dims, keepdim=True) / 448
        quantized = (weight / scale).to(torch.float8_e4m3fn)
        stored |= {f"{key}.weight": quantized, f"{key}.scale_weight": scale.squeeze()}
        expected[name] = quantized.float() * scale
    save_file(stored, file)
    loaded = load(file, transformer)
    head = loaded.proj_out
    torch.testing.assert_close(
        (head(torch.eye(head.in_features)) - head.bias).T, expected.pop("proj_out")
    )
    for name, weight in expected.items():
        assert torch.equal(loaded.get_submodule(name).weight, weight), name


def test_float8_linear_applies_a_scale_per_row() -> None:
    weight = torch.tensor([[448.0, -224.0], [1.0, 2.0]]).to(torch.float8_e4m3fn)
    layer = Float8Linear(weight, torch.tensor([[1 / 448], [3.0]]), torch.tensor([0.0, 1.0]))
    assert layer(torch.tensor([[2.0, 2.0]])).tolist() == [[pytest.approx(1.0), 19.0]]


@pytest.mark.parametrize("layout", ["diffusers", "original", "prefixed", "fp8", "weight_scale"])
def test_each_safetensors_layout_restores_the_weights(tmp_path: Path, layout: str) -> None:
    transformer, file = wide_transformer(), tmp_path / "file.safetensors"
    stored = original_weights(transformer, PREFIX * (layout != "original"))
    expected = transformer.state_dict()
    if layout in ("fp8", "weight_scale"):
        scale_name = None if layout == "fp8" else layout
        stored, expected = (
            quantize_fp8(stored, scale_name)[0],
            quantize_fp8(expected, scale_name)[1],
        )
    save_file(expected if layout == "diffusers" else stored, file)
    loaded = load(file, transformer)
    state = loaded.state_dict()
    for name, layer in loaded.named_modules():
        if isinstance(layer, Float8Linear):
            layer.bias = None
            state[f"{name}.weight"] = layer(torch.eye(layer.in_features)).T
    assert all(torch.equal(state[key], weight) for key, weight in expected.items())


def test_half_precision_keeps_the_dtypes_of_from_pretrained(root: Path, tmp_path: Path) -> None:
    folder = root / "wan/transformer"
    expected = WanTransformer3DModel.from_pretrained(folder, **{DTYPE: torch.bfloat16})
    file = Path(shutil.copy(folder / "diffusion_pytorch_model.safetensors", tmp_path))
    loaded = load(file, expected, torch.bfloat16)
    torch.testing.assert_close(loaded.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_gguf_with_bf16_norms_and_squeezed_shapes_loads(tmp_path: Path) -> None:
    """diffusers would leave BF16 tensors outside of linear layers as raw bytes."""
    transformer = ltx_components()["transformer"]
    file = save_gguf(tmp_path / "ltx.gguf", original_weights(transformer), "BF16")
    expected = transformer.scale_shift_table.bfloat16().float()
    assert torch.equal(load(file, transformer).scale_shift_table, expected)
    transformer = wide_transformer()
    weights = {key: weight.squeeze(0) for key, weight in original_weights(transformer).items()}
    loaded = load(save_gguf(tmp_path / "wan.gguf", weights), transformer)
    assert torch.equal(loaded.scale_shift_table, transformer.scale_shift_table)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["2.0", "2.3"])
def test_ltx2_checkpoint_replaces_only_the_transformer(tmp_path: Path, version: str) -> None:
    """The official files also hold the VAEs and the vocoder."""
    folder = save_ltx2(tmp_path / "model", version)
    options = {"height": 64, "width": 64, "num_frames": 9, "num_inference_steps": 2}
    options |= {"motion": ["0: rises", "5: falls"]}
    runner = load_runner(folder, **options)
    weights = original_weights(runner.pipeline.transformer, PREFIX)
    others = ("vae.decoder.conv_in", "vocoder.conv_pre")
    checkpoint = weights | {f"{name}.weight": torch.ones(2) for name in others}
    save_file(checkpoint, tmp_path / "ltx2.safetensors")
    save_file(quantize_fp8(checkpoint, "weight_scale")[0], tmp_path / "fp8.safetensors")
    save_gguf(tmp_path / "ltx2.gguf", original_weights(runner.pipeline.transformer))
    (folder / "transformer/diffusion_pytorch_model.safetensors").unlink()
    expected = run(runner)
    files = {"ltx2.safetensors": 1e-5} if version == "2.0" else {}
    for name, tolerance in (files or {"fp8.safetensors": 0.1, "ltx2.gguf": 0.02}).items():
        frames = run(load_runner(folder, transformer=str(tmp_path / name), **options))
        assert np.abs(frames - expected).max() <= tolerance


def test_plans_count_quantized_bytes_and_skip_sequential_offload(root: Path) -> None:
    """Each of the two blocks has ten 32x32 matrices. Q8_0 stores 32 weights in 34 bytes."""
    plain = collect_component_infos(resolve(str(root / "wan")))["transformer"]
    for name, size in (("high.gguf", 34 / 32), ("scaled.safetensors", 1)):
        config = InferenceConfig(model=str(root / "wan"), transformer=str(root / name))
        networks = collect_component_infos(resolve_for_config(config))
        saved = get_weight_bytes(plain, 2) - get_weight_bytes(networks["transformer"], 2)
        assert saved == 20 * 32 * 32 * (2 - size)
        plans = list(iter_plans(16, "cuda", networks))
        assert not any(plan.fp8 for plan in plans)
        assert any(plan.offload == "sequential" for plan in plans) == (size == 1)


def test_unusable_files_are_rejected(root: Path, tmp_path: Path) -> None:
    good = original_weights(wide_transformer())
    key = "blocks.0.ffn.0.weight"
    for tensors, message in (
        (original_weights(wide_transformer(in_channels=12)), r"patch_embedding\.weight has shape"),
        (original_weights(wide_transformer(num_layers=1)), r"blocks\.1\..* is missing"),
        (original_weights(wide_transformer(num_layers=3)), r"the model has no blocks\.2\."),
        (original_weights(ltx_components()["transformer"]), "does not match the transformer"),
        (good | {key: good[key].to(torch.int8)}, "unsupported quantization format"),
        (good | {f"{key}_scale": torch.ones(32, 2)}, "unsupported quantization format"),
    ):
        save_file(tensors, file := tmp_path / "bad.safetensors")
        with pytest.raises(ModelError, match=message):
            resolve_for_config(InferenceConfig(model=str(root / "wan"), transformer=str(file)))


@pytest.mark.parametrize("name", ["high.gguf", "scaled.safetensors"])
def test_truncated_files_are_rejected(root: Path, tmp_path: Path, name: str) -> None:
    content, transformer = (root / name).read_bytes(), wide_transformer()
    for size in (0, 3, 20, 200, len(content) // 2, len(content) - 40):
        (tmp_path / name).write_bytes(content[:size])
        with pytest.raises(ModelError, match=r" is (truncated|empty)"):
            inspect_single_file(tmp_path / name, transformer, "wan")


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("wan --transformer-2 low.gguf", "wan has a single transformer"),
        ("wan --transformer high.gguf --offload sequential", "Use --offload group"),
        ("wan --transformer lora.safetensors", "is a LoRA, not a transformer"),
        ("wan --transformer wan/model_index.json", "must be a .gguf or .safetensors file"),
        ("wan --transformer typo.gguf", "Could not find the transformer file typo.gguf"),
        ("sprites --transformer high.gguf", "sprites does not support `transformer`"),
        ("high.gguf", "is a single weight file, not a model. Use it with the diffusers model"),
    ],
)
def test_cli_rejects_bad_transformer_options(root: Path, words: str, line: str) -> None:
    in_process.assert_refused(root, line, "generate", "a car", "--model", *words.split())


def test_missing_gguf_package_is_reported(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(custom_weights, "find_spec", lambda name: name != "gguf")
    done = in_process.run(
        root, "generate", "a car", "--model", "wan", "--transformer", "a/b/c.gguf"
    )
    assert_one_line(done, 2, "GGUF files require gguf", "pip install")


@pytest.fixture
def downloads(root: Path, tmp_path: Path) -> Iterator[list[tuple[str, int]]]:
    """Serve the repositories org/a14b, org/quantized and org/lora, and record the files sent."""
    hub = tmp_path / "hub/org"
    shutil.copytree(root / "a14b", hub / "a14b")
    for name in ("quantized/Q8/high.gguf", "quantized/Q8/low.gguf", "lora/lora.safetensors"):
        (hub / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / Path(name).name, hub / name)
    (hub / "Wan2.2-I2V-A14B").mkdir()
    (hub / "Wan2.2-I2V-A14B/Wan2.1_VAE.pth").touch()
    sent: list[tuple[str, int]] = []
    handler = type("Hub", (FolderHub,), {"folder": hub.parent, "sent": sent})
    with serve(handler) as address, hub_at(address, tmp_path):
        yield sent


def test_replaced_weights_are_not_downloaded(
    tmp_path: Path, downloads: list[tuple[str, int]]
) -> None:
    """The folder also resumes offline, and after the replaced weights have been downloaded."""
    words = ("generate", "a car", "--model", "org/a14b", *FLAGS, "--json", "--lora", "org/lora")
    words += ("--transformer", "org/quantized/Q8/high.gguf")
    low = ("--transformer-2", "https://huggingface.co/org/quantized/blob/main/Q8/low.gguf")
    done = in_process.run(tmp_path, *words, *low, "--max-memory", "8GB")
    assert done.returncode == 0, done.stderr
    weights = {name for name, _ in downloads if name.endswith(("safetensors", "gguf"))}
    assert weights == {
        *("Q8/high.gguf", "Q8/low.gguf", "lora.safetensors"),
        *("text_encoder/model.safetensors", "vae/diffusion_pytorch_model.safetensors"),
    }
    settings = json.loads((tmp_path / "outputs/manifest.jsonl").read_text("utf-8"))["settings"]
    assert settings["transformer"] == "org/quantized/Q8/high.gguf"
    assert settings["transformer_hash"] != settings["transformer_2_hash"]
    refused = in_process.run(tmp_path, *words, "--out", "outputs")  # downloads the low-noise expert
    assert refused.returncode == 2
    assert ("transformer_2/diffusion_pytorch_model.safetensors", 0) in downloads
    with refuse() as address, hub_at(address, tmp_path):
        assert json.loads(in_process.run(tmp_path, *words, *low).stdout)["skipped"] == 1


def test_bad_input_is_rejected_before_the_weights_are_downloaded(
    root: Path, tmp_path: Path, downloads: list[tuple[str, int]]
) -> None:
    (tmp_path / "cut.gguf").write_bytes((root / "high.gguf").read_bytes()[:-999])
    other = save_lora(tmp_path / "other.safetensors", ltx_components()["transformer"])
    for options, message in (
        ({"transformer": str(tmp_path / "cut.gguf")}, "is truncated"),
        ({"lora": other}, "does not match org/a14b"),
        ({"transformer": "org/quantized"}, "such as org/quantized/Q8/high.gguf"),
        ({"transformer": "org/quantized/Q4.gguf"}, "Could not find the transformer file"),
        ({"num_frames": 6}, "must be a multiple of 4 plus 1"),
        ({"cache": "deep"}, "does not support `cache`"),
        ({"model": "org/quantized"}, "--transformer org/quantized/Q8/high.gguf"),
        ({"model": "org/Wan2.2-I2V-A14B"}, "Use --model Wan-AI/Wan2.2-I2V-A14B-Diffusers"),
    ):
        with pytest.raises(UserError, match=message):
            resolve_for_config(InferenceConfig(**{"model": "org/a14b"} | options))
    assert all(name.endswith(".json") for name, _ in downloads)


@pytest.mark.parametrize(
    ("name", "config_folder", "vae", "config", "expected"),
    [
        ("Wan2.1-I2V-14B-720P", ".", "2.1", {"model_type": "i2v"}, "Wan2.1-I2V-14B-720P"),
        ("weights", ".", "2.1", {"model_type": "t2v", "dim": 1536}, "Wan2.1-T2V-1.3B"),
        ("weights", ".", "2.2", {"model_type": "ti2v"}, "Wan2.2-TI2V-5B"),
        ("weights", "low_noise_model", "2.1", {"model_type": "i2v"}, "Wan2.2-I2V-A14B"),
    ],
)
def test_wan_in_its_authors_layout_names_the_diffusers_repository(
    tmp_path: Path, name: str, config_folder: str, vae: str, config: dict[str, Any], expected: str
) -> None:
    (tmp_path / name / config_folder).mkdir(parents=True)
    text = json.dumps({"_class_name": "WanModel", **config})
    (tmp_path / name / config_folder / "config.json").write_text(text)
    (tmp_path / name / f"Wan{vae}_VAE.pth").write_bytes(b"PK")
    line = f"Use --model Wan-AI/{expected}-Diffusers"
    in_process.assert_refused(tmp_path, line, "generate", "a cat", "--model", name)
