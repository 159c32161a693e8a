"""`--lora` with Wan, LTX-Video and LTX-2."""

import copy
import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline, LTXPipeline, WanPipeline
from safetensors.torch import load_file, save_file

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import LoraOptions
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.inference.backends.ray_data import make_paths_absolute
from demo_t2v.loaders.lora import demo as demo_lora
from demo_t2v.loaders.lora.files import find_lora_file, is_lora, read_lora
from demo_t2v.loaders.lora.transformer import add_lora, match_transformer_lora
from demo_t2v.weights.resolve import resolve_for_config
from helpers import in_process
from helpers.backbone_runs import FLAGS, load_runner, run, run_diffusers, save_wan, wide_transformer
from helpers.community_files import RANK, lora_tensors, random_lora, save_lora
from helpers.program import assert_one_line
from helpers.systems import link_or_copy
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_video_models import ltx_components, wan_components


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("loras")
    save_wan(root / "a14b")
    save_wan(root / "wan", experts=1)
    for seed, name in enumerate(("high", "low", "style")):
        file = root / f"{name}.safetensors"
        save_lora(file, wide_transformer(), seed, layout="lightx2v", alpha=2.0)
    return root


def predict(transformer: Any) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    latents, text = (torch.randn(s, generator=generator) for s in ((1, 4, 2, 4, 4), (1, 3, 16)))
    with torch.no_grad():
        prediction: torch.Tensor = transformer(latents, torch.tensor([500]), text).sample
    return prediction


def with_lora(transformer: Any, file: Path) -> Any:
    adapted = copy.deepcopy(transformer)
    state = match_transformer_lora(read_lora(file), {"transformer": transformer}, "wan")[
        "transformer"
    ]
    add_lora(adapted, state, "test")
    return adapted


def with_diffusers_lora(transformer: Any, file: Path) -> Any:
    pipeline = WanPipeline(None, None, None, None, copy.deepcopy(transformer))
    pipeline.load_lora_weights(file)
    return pipeline.transformer


LAYOUTS = ("diffusers", "comfy", "lightx2v", "kohya", "diffsynth", "peft", "onetrainer", "compiled")


def assert_equals_merged(transformer: Any, file: Path, lora: Any, scale: float) -> torch.Tensor:
    merged = copy.deepcopy(transformer)
    for name, (down, up) in lora.items():
        merged.get_submodule(name).weight.data += scale * up @ down
    prediction = predict(with_lora(transformer, file))
    torch.testing.assert_close(prediction, predict(merged), rtol=0, atol=1e-4)
    assert (prediction - predict(transformer)).abs().max() > 0.05
    return prediction


@pytest.mark.parametrize(
    ("metadata", "scale"),
    [
        ({"lora_config": json.dumps({"r": RANK, "lora_alpha": RANK * 2})}, 2),
        ({"lora_config": json.dumps({"lora_alpha": 3, "use_rslora": True})}, 3 / RANK**0.5),
        ({"lora_alpha": f"{RANK / 4}"}, 0.25),
    ],
)
def test_alpha_in_the_header_is_applied(tmp_path: Path, metadata: Any, scale: float) -> None:
    transformer, file = wide_transformer(), tmp_path / "a.safetensors"
    lora = random_lora(transformer)
    save_file(lora_tensors(transformer, lora), file, metadata)
    assert_equals_merged(transformer, file, lora, scale)


@pytest.mark.parametrize(
    "metadata", [{"lora_alpha": "high"}, {"lora_alpha": "NaN"}, {"lora_config": "[1"}]
)
def test_unreadable_alpha_is_refused(tmp_path: Path, metadata: dict[str, str]) -> None:
    transformer, file = wide_transformer(), tmp_path / "a.safetensors"
    save_file(lora_tensors(transformer, random_lora(transformer)), file, metadata)
    with pytest.raises(ModelError, match=f"`{next(iter(metadata))}`"):
        with_lora(transformer, file)


def test_mixed_ranks_keep_their_strength(tmp_path: Path) -> None:
    transformer, file = wide_transformer(), tmp_path / "a.safetensors"
    lora = {
        name: (down[: RANK - index % RANK].clone(), up[:, : RANK - index % RANK].clone())
        for index, (name, (down, up)) in enumerate(random_lora(transformer).items())
    }
    save_file(lora_tensors(transformer, lora), file)
    assert_equals_merged(transformer, file, lora, 1)


@pytest.mark.parametrize("alpha", [0.0, 5.0])
def test_alpha_scales_biases_but_not_differences(tmp_path: Path, alpha: float) -> None:
    """The rank is 3, and a layer's own alpha overrides the header's alpha of 7."""
    transformer = wide_transformer()
    down = torch.randn(3, 32)
    up = torch.randn(32, 3)
    bias = torch.randn(32)
    pair = {"lora_A.weight": down, "lora_B.weight": up}
    layers = {  # the tensors, and the expected scales of the weight and bias
        "to_q": (pair | {"lora_B.bias": bias, "alpha": torch.tensor(alpha)}, alpha / 3, alpha / 3),
        "to_k": (pair | {"diff_b": bias}, 7 / 3, 1),
        "to_v": ({"diff": up @ down}, 1, 0),
    }
    tensors = {
        f"blocks.0.attn1.{name}.{part}": tensor.clone()
        for name, (parts, _, _) in layers.items()
        for part, tensor in parts.items()
    }
    save_file(tensors, tmp_path / "a.safetensors", {"lora_alpha": "7"})
    attention = with_lora(transformer, tmp_path / "a.safetensors").blocks[0].attn1
    inputs = torch.eye(32)
    for name, (_, scale, bias_scale) in layers.items():
        layer = attention.get_submodule(name)
        expected = layer.base_layer(inputs) + scale * (up @ down).T + bias_scale * bias
        torch.testing.assert_close(layer(inputs), expected)


def test_strength_of_zero_turns_a_lora_off(root: Path) -> None:
    files = [str(root / f"{name}.safetensors") for name in ("high", "style")]
    runner = load_runner(root / "wan", lora=files, lora_strength=[0, 0.7])
    assert [*runner.pipeline.transformer.blocks[0].attn1.to_q.scaling.values()] == [0, 0.7]


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float8_e5m2])
def test_fp8_lora_equals_its_decoded_values(tmp_path: Path, dtype: torch.dtype) -> None:
    transformer, file = wide_transformer(), tmp_path / "a.safetensors"
    lora = {n: [m.to(dtype).float() for m in pair] for n, pair in random_lora(transformer).items()}
    tensors = {key: m.to(dtype) for key, m in lora_tensors(transformer, lora).items()}
    tensors |= {f"{key}_scale": torch.tensor(0.5) for key in tensors if "lora_B" in key}
    save_file(tensors, file)
    assert_equals_merged(transformer, file, lora, 0.5)


@pytest.mark.parametrize(
    ("name", "option", "experts", "message"),
    [
        ("a_high_noise.safetensors", None, ["transformer"], "high-noise expert because of its"),
        ("LowNoise/a.safetensors", None, ["transformer_2"], "low-noise expert because of its"),
        ("slow_noise.safetensors", None, ["transformer", "transformer_2"], "to both experts"),
        ("a_HIGH_fp16.safetensors", None, ["transformer"], "high-noise expert because of its"),
        ("a_HIGH_fp16.safetensors", "low", ["transformer_2"], "named for the high-noise expert"),
        ("LOW_ANGLE_shot.safetensors", None, ["transformer", "transformer_2"], "to both experts"),
        ("low-noise.safetensors", "high", ["transformer"], "named for the low-noise expert, but"),
    ],
)
def test_file_name_selects_the_expert(
    root: Path, tmp_path: Path, caplog: Any, name: str, option: Any, experts: Any, message: str
) -> None:
    file = save_lora(tmp_path / name, wide_transformer())
    config = InferenceConfig(model=str(root / "a14b"), lora=file, lora_expert=option)
    assert [*resolve_for_config(config).loras[0].states] == experts
    assert message in caplog.text


def test_folder_with_one_lora_is_recognized(tmp_path: Path) -> None:
    (tmp_path / "flora.txt").touch()
    (tmp_path / "._my_style.safetensors").write_bytes(b"\0\5\x16\7")
    save_file({"weight": torch.ones(1)}, tmp_path / "embedding.safetensors")
    assert not is_lora(tmp_path)
    file = Path(save_lora(tmp_path / "my_style.safetensors", wide_transformer()))
    assert is_lora(tmp_path)
    assert find_lora_file(tmp_path) == file
    file = file.rename(tmp_path / "adapter_model.safetensors")
    save_lora(tmp_path / "other.safetensors", wide_transformer())
    assert is_lora(tmp_path)
    assert find_lora_file(tmp_path) == file


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_key_layout_equals_the_merged_weights(tmp_path: Path, layout: str) -> None:
    """Each layout stores alpha = rank / 2 in its own way, if it can store alpha at all."""
    transformer, file = wide_transformer(), tmp_path / "adapter_model.safetensors"
    lora, alpha = random_lora(transformer), RANK / 2
    settings = {"r": RANK, "lora_alpha": alpha, "target_modules": [*lora], "rank_pattern": {}}
    metadata = {f"transformer.{key}": value for key, value in settings.items()}
    has_alphas = layout in ("lightx2v", "kohya", "onetrainer")
    save_file(
        lora_tensors(transformer, lora, layout, alpha if has_alphas else None),
        file,
        {"lora_adapter_metadata": json.dumps(metadata)} if layout == "diffusers" else None,
    )
    if layout == "peft":
        (tmp_path / "adapter_config.json").write_text(json.dumps(settings))
    scale = 1 if layout in ("comfy", "diffsynth", "compiled") else 0.5
    prediction = assert_equals_merged(transformer, file, lora, scale)
    if layout in LAYOUTS[:4]:  # diffusers cannot load the others
        assert torch.equal(prediction, predict(with_diffusers_lora(transformer, file)))


def test_extracted_lora_with_differences_equals_diffusers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """lightx2v's files also hold bias, head, norm and modulation differences, and I2V layers."""
    transformer, file = wide_transformer(), tmp_path / "lightx2v.safetensors"
    lora = random_lora(transformer, pattern="blocks|embedder")
    tensors = lora_tensors(transformer, lora, "lightx2v")
    for key in [key for key in tensors if "lora_up" in key]:
        tensors[key.replace("lora_up.weight", "diff_b")] = torch.randn(len(tensors[key])) / 4
    extra = {"head.head.diff": torch.randn(16, 32) / 4, "head.head.diff_b": torch.randn(16)}
    extra |= {"blocks.0.norm3.diff": torch.zeros(32)}
    tensors |= {f"diffusion_model.{key}": value for key, value in extra.items()}
    save_file(tensors, file)
    reference = with_diffusers_lora(transformer, file)
    for layer in reference.modules():  # diffusers before 0.40 scales mixed ranks wrongly
        if hasattr(layer, "lora_A"):
            layer.scaling = dict.fromkeys(layer.scaling, 1.0)
    expected = predict(reference)
    for part, shape in (("down", (RANK, 32)), ("up", (32, RANK))):
        tensors[f"diffusion_model.blocks.0.cross_attn.k_img.lora_{part}.weight"] = torch.ones(shape)
    file = tmp_path / "i2v.safetensors"  # diffusers keeps the first file mapped
    save_file(tensors, file)
    adapted = with_lora(transformer, file)
    save_file(extra, file)  # Windows refuses to replace a mapped file
    assert torch.equal(predict(adapted), expected)
    assert {r.levelname for r in caplog.records if "Skipping 1 layers" in r.message} == {"WARNING"}


@pytest.mark.parametrize("fp8", [False, True])
@pytest.mark.filterwarnings("ignore:Already found a `peft_config`")  # from diffusers' loader
def test_four_step_recipe_equals_diffusers(root: Path, fp8: bool) -> None:
    """One LoRA per expert and one for both. With fp8, the LoRAs themselves keep their precision."""
    files = [str(root / f"{name}.safetensors") for name in ("high", "low", "style")]
    options = {"lora_expert": ["high", "low", "both"], "lora_strength": [1.2, 0.8, -0.3]}
    runner = load_runner(root / "a14b", lora=files, fp8=fp8, **options)
    pipeline = WanPipeline.from_pretrained(root / "a14b")
    pipeline.load_lora_weights(files[0], "high")
    pipeline.load_lora_weights(files[1], "low", load_into_transformer_2=True)
    pipeline.load_lora_weights(files[2], "style")
    pipeline.load_lora_weights(files[2], "style", load_into_transformer_2=True)
    pipeline.set_adapters(["high", "low", "style"], options["lora_strength"])
    calls: list[str] = []
    for name, transformer in runner.pipeline.transformers.items():
        transformer.register_forward_pre_hook(lambda *_, name=name: calls.append(name))
        if fp8:
            getattr(pipeline, name).enable_layerwise_casting(compute_dtype=torch.float32)
        dtypes = {key: weight.dtype for key, weight in transformer.named_parameters()}
        assert {dtype for key, dtype in dtypes.items() if "lora_" in key} == {torch.float32}
        assert (torch.float8_e4m3fn in dtypes.values()) == fp8
    assert np.array_equal(run(runner), run_diffusers(pipeline))
    assert calls == ["transformer"] * 2 + ["transformer_2"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("family", ["LTX-Video", "LTX-2"])
def test_ltx_lora_equals_diffusers(tmp_path: Path, family: str) -> None:
    """An LTX-2 LoRA may also adapt the text connectors."""
    folder, file = tmp_path / "model", tmp_path / "lora.safetensors"
    if family == "LTX-2":
        save_ltx2(folder)
    else:
        LTXPipeline(**ltx_components()).save_pretrained(folder)
    pipeline = DiffusionPipeline.from_pretrained(folder)
    tensors = lora_tensors(pipeline.transformer, random_lora(pipeline.transformer))
    if family == "LTX-2":
        ((down, up),) = random_lora(pipeline.connectors, pattern="text_proj_in").values()
        layer = "text_embedding_projection.aggregate_embed"
        tensors |= {f"{layer}.lora_A.weight": down, f"{layer}.lora_B.weight": up}
    save_file(tensors, file)
    size = {"height": 64, "width": 64, "num_frames": 9, "num_inference_steps": 1}
    runner = load_runner(folder, lora=str(file), lora_strength=0.5, **size)
    frames = run(runner)
    runner.pipeline.unload_lora_weights()
    assert np.abs(frames - run(runner)).max() > 1e-3
    runner.pipeline.load_lora_weights(file, "reference")
    runner.pipeline.set_adapters("reference", 0.5)
    assert np.array_equal(frames, run(runner))


def test_manifest_records_each_lora(root: Path, caplog: pytest.LogCaptureFixture) -> None:
    words = ("generate", "a car", "--model", "a14b", *FLAGS, "--out", "recorded", "--json")
    words += ("--motion", "0: rises", "--motion", "3: falls", "--lora", "high.safetensors")

    def generate(low: str, *flags: object) -> Any:
        return in_process.run(root, *words, "--lora", f"{low}.safetensors", *flags)

    experts = ("--lora-expert", "high", "--lora-expert", "low")
    strengths = ("--lora-strength", 1, "--lora-strength", 0.5)
    done = generate("low", *experts, *strengths)
    assert done.returncode == 0, done.stderr
    assert "both experts" not in caplog.text
    settings = json.loads((root / "recorded/manifest.jsonl").read_text("utf-8"))["settings"]
    assert settings["lora"] == ["high.safetensors", "low.safetensors"]
    assert (settings["lora_strength"], settings["lora_expert"]) == ([1, 0.5], ["high", "low"])
    assert len(set(settings["lora_hash"].split())) == 2
    shutil.copy(root / "low.safetensors", root / "renamed.safetensors")
    assert json.loads(generate("renamed", *experts, *strengths).stdout)["skipped"] == 1
    assert json.loads(generate("low", *strengths).stdout)["skipped"] == 1
    for key, low, flags in (
        ("lora [", "style", (*experts, *strengths)),
        ("lora_strength", "low", experts),
        ("lora_expert", "renamed", strengths),
    ):
        done = generate(low, *flags)
        assert done.returncode == 2
        assert f"was generated with {key}" in done.stderr


def test_lora_options_accept_one_value_or_a_list(tmp_path: Path) -> None:
    single = load(InferenceConfig, None, (), {"lora": ["a"], "lora_strength": [0.5]})
    assert (single.lora, single.lora_strength) == ("a", 0.5)
    file = tmp_path / "config.yaml"
    file.write_text("lora: [a, b]\nlora_strength: 2\nlora_expert: [low, both]")
    assert load(InferenceConfig, file).loras == [
        LoraOptions("a", 2.0, "low"),
        LoraOptions("b", 2.0, "both"),
    ]
    assert load(InferenceConfig, file, ["lora_strength=[1, 3]"]).lora_strength == (1, 3)
    for override, message in (
        ("lora_expert=high", r"one --lora-expert value per --lora \(2 in total\), but got 1"),
        ("lora_strength=[1, 2, 3]", r"--lora-strength value per --lora \(2 in total\), but got 3"),
        ("lora_strength=[1, nan]", r"lora_strength\.1: Input should be a finite number"),
        ("lora_expert=[low, middle]", "Input should be 'high', 'low' or 'both'"),
    ):
        with pytest.raises(ConfigError, match=message):
            load(InferenceConfig, file, [override])


def test_ray_actors_get_absolute_paths(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(root)
    files = {"lora": ["low.safetensors", "org/name"], "transformer": "high.safetensors"}
    config = make_paths_absolute(InferenceConfig(model="wan", **files))
    assert config.lora == (str(root / "low.safetensors"), "org/name")
    assert config.transformer == str(root / "high.safetensors")


def test_unusable_loras_are_rejected(root: Path, tmp_path: Path) -> None:
    good, file = load_file(root / "style.safetensors"), tmp_path / "bad.safetensors"

    def made_for(transformer: Any) -> dict[str, torch.Tensor]:
        return lora_tensors(transformer, random_lora(transformer))

    for tensors, message in (
        (made_for(wan_components()["transformer"]), r"shape \[\d+, \d+\], but the layer has"),
        (made_for(wide_transformer(num_layers=3)), r"10 of .* not exist .* such as blocks\.2"),
        (made_for(ltx_components()["transformer"]), "does not match .*wan. 20 of the LoRA"),
        (wide_transformer().state_dict(), "contains no LoRA weights.*--transformer"),
        ({"lora_unet_blocks_0_ffn_0.lokr_w1": torch.ones(2, 2)}, "LoKr and LoHa are not"),
        ({key: value * ("up" not in key) for key, value in good.items()}, "has no effect"),
        ({key: value for key, value in good.items() if "0.lora_up" not in key}, "is missing"),
    ):
        save_file(tensors, file)
        with pytest.raises(ModelError, match=message):
            resolve_for_config(InferenceConfig(model=str(root / "wan"), lora=str(file)))


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--lora low.safetensors --lora-expert low", "wan has a single transformer rather than"),
        ("--lora ./typo.safetensors", "find the LoRA typo.safetensors"),
        (
            "--lora .",
            "contains 3 weight files. Specify which one to load, such as ./high.safetensors",
        ),
        (
            "--lora cut/lora.safetensors",
            "lora.safetensors cannot be loaded because it is truncated",
        ),
        ("--lora a --lora-expert low --model sprites", "sprites does not support `lora_expert`"),
    ],
)
def test_cli_rejects_bad_lora_options(root: Path, tmp_path: Path, words: str, line: str) -> None:
    for name in ("high", "low", "style"):
        shutil.copy(root / f"{name}.safetensors", tmp_path)
    link_or_copy(tmp_path / "wan", root / "wan")
    (tmp_path / "cut").mkdir()
    (tmp_path / "cut/lora.safetensors").write_bytes((root / "low.safetensors").read_bytes()[:-9])
    in_process.assert_refused(
        tmp_path,
        line,
        "generate",
        "a car",
        *in_process.keep_last_model("--model", "wan", *words.split()),
    )


def test_missing_peft_is_reported(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo_lora, "USE_PEFT_BACKEND", False)
    done = in_process.run(root, "generate", "a car", "--model", "wan", "--lora", "low.safetensors")
    assert_one_line(done, 2, "requires peft", "pip install")


def test_unreached_expert_logs_a_warning(root: Path, caplog: pytest.LogCaptureFixture) -> None:
    """With 2 steps and a shift of 12, the last timestep is 923, above the boundary of 875."""
    options = {"lora": str(root / "low.safetensors"), "lora_expert": "low"}
    load_runner(root / "a14b", num_inference_steps=2, **options)
    assert "has no effect" not in caplog.text
    load_runner(root / "a14b", num_inference_steps=2, flow_shift=12.0, **options)
    assert "The low-noise LoRA has no effect" in caplog.text
