"""Few-step noise levels and memory plans of the third-party backbones."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from diffusers import FlowMatchEulerDiscreteScheduler, WanPipeline
from PIL import Image
from safetensors.torch import save_file

from demo_t2v.backbones.activations import BatchSpec, ComponentInfo
from demo_t2v.diffusion.schedulers import make_flow_scheduler
from demo_t2v.weights.memory import (
    build_batch_spec,
    collect_component_infos,
    estimate_peak_memory,
    find_fastest_plan,
    iter_plans,
)
from demo_t2v.weights.resolve import resolve
from helpers import in_process, program
from helpers.backbone_runs import (
    FLAGS,
    amplify_text_attention,
    load_runner,
    offload_groups_on_cpu,
    run,
    run_diffusers,
    save_wan,
    wide_transformer,
)
from helpers.community_files import original_weights, quantize_fp8, save_gguf, save_lora
from helpers.program import ON_GPU, assert_one_line
from helpers.tiny_ltx2 import save_ltx2
from helpers.variations import extended

GENERATE = ("generate", "a car", "--model", "wan", *FLAGS)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("memory")
    save_wan(root / "wan")
    amplify_text_attention(shutil.copytree(root / "wan", root / "sensitive"))
    save_lora(root / "lora.safetensors", wide_transformer())
    weights = original_weights(wide_transformer())
    save_gguf(root / "wan.gguf", weights)
    save_file(quantize_fp8(weights, "scale_weight")[0], root / "scaled.safetensors")
    return root


def read_records(folder: Path) -> list[dict[str, Any]]:
    return [
        json.loads(line) for line in (folder / "manifest.jsonl").read_text("utf-8").splitlines()
    ]


@pytest.mark.parametrize("name", ["euler", "heun", "unipc", "dpm++"])
def test_four_steps_use_the_noise_levels_of_few_step_loras(name: str) -> None:
    """5 s / (1 + 4 s) for s = 1, 3/4, 1/2 and 1/4. The multistep schedulers round down."""
    scheduler = make_flow_scheduler(name, FlowMatchEulerDiscreteScheduler(shift=5.0))
    scheduler.set_timesteps(4)
    timesteps = scheduler.timesteps.unique_consecutive().tolist()
    tolerance = 0.05 if name in ("euler", "heun") else 1.01
    assert timesteps == pytest.approx([1000, 937.5, 833.3, 625], abs=tolerance)


def test_euler_equals_diffusers_with_explicit_sigmas(root: Path) -> None:
    scheduler = FlowMatchEulerDiscreteScheduler(shift=3.0)
    pipeline = WanPipeline.from_pretrained(root / "wan", scheduler=scheduler)
    options = {"scheduler": "euler", "flow_shift": 3.0}
    linspace = load_runner(root / "wan", timestep_spacing="linspace", **options)
    assert np.array_equal(run(linspace), run_diffusers(pipeline))
    set_timesteps = scheduler.set_timesteps
    scheduler.set_timesteps = lambda *_, **__: set_timesteps(sigmas=[1, 0.75, 0.5, 0.25])
    assert np.array_equal(run(load_runner(root / "wan", **options)), run_diffusers(pipeline))


def test_old_euler_schedule_is_a_changed_setting_for_new_videos(root: Path) -> None:
    """Earlier versions used linspace spacing and did not record it."""
    words = (*GENERATE, "--scheduler", "euler", "--format", "png", "--batch-size", 1)
    linspace = ("--timestep-spacing", "linspace", "--repeat", 2)
    assert in_process.run(root, *words, *linspace, "--out", "old").returncode == 0
    first, second = read_records(root / "old")
    del first["settings"]["timestep_spacing"], first["version"]
    (root / "old/manifest.jsonl").write_text(json.dumps(first) + "\n")
    assert "1 already existed" in in_process.run(root, *words, "--out", "old").stderr
    done = in_process.run(root, *words, "--repeat", 2, "--out", "old")
    assert_one_line(done, 2, "timestep_spacing 'linspace'")
    assert in_process.run(root, *words, *linspace, "--out", "old").returncode == 0
    assert read_records(root / "old")[1]["sha256"] == second["sha256"]
    done = in_process.run(root, *words, "--timestep-spacing", "trailing", "--out", "old")
    assert_one_line(done, 2, "was generated with timestep_spacing 'linspace'")
    assert in_process.run(root, *words, "--out", "new").returncode == 0
    (new,) = read_records(root / "new")
    assert new["settings"]["timestep_spacing"] == "trailing"
    assert new["sha256"] != first["sha256"]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--timestep-spacing trailing", "requires the scheduler euler or heun"),
        ("--model sprites --vae-tiling", "sprites does not support `vae_tiling`"),
        ("--model sprites --fp8", "sprites does not support `fp8`"),
        ("--model sprites --offload group", "does not support --offload group"),
        ("--offload group --device cpu", "requires a GPU with dedicated memory"),
    ],
)
def test_cli_rejects_options_that_do_not_apply(root: Path, words: str, line: str) -> None:
    in_process.assert_refused(root, line, *in_process.keep_last_model(*GENERATE, *words.split()))


def test_vae_tiling_equals_diffusers(root: Path) -> None:
    options = {"width": 272, "num_inference_steps": 1}  # tiles are 256 pixels wide
    pipeline = WanPipeline.from_pretrained(root / "wan")
    whole = run_diffusers(pipeline, **options)
    pipeline.vae.enable_tiling()
    tiled = run(load_runner(root / "wan", vae_tiling=True, **options))
    assert np.array_equal(tiled, run_diffusers(pipeline, **options))
    assert not np.array_equal(tiled, whole)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"fp8": True, "vae_tiling": True},
        {"transformer": "wan.gguf"},
        {"transformer": "scaled.safetensors"},
    ],
    ids=["fp8", "gguf", "fp8_scaled"],
)
def test_each_segment_depends_on_its_own_text(
    root: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    """Without self-attention, only its text can affect a latent frame."""
    monkeypatch.chdir(root)
    pipeline: Any = load_runner(root / "wan", lora="lora.safetensors", **options).pipeline
    offload_groups_on_cpu(pipeline)
    for transformer in pipeline.transformers.values():
        for block in transformer.blocks:
            block.attn1.register_forward_hook(lambda _module, _inputs, output: output * 0)

    def latents(motion: Any) -> Any:
        return run_diffusers(pipeline, motion_prompt=motion, output_type="latent", num_frames=9)

    timeline, rises, falls = map(latents, ([(0, "rises"), (5, "falls")], "rises", "falls"))
    np.testing.assert_allclose(timeline[:, :, :2], rises[:, :, :2], atol=1e-5)
    np.testing.assert_allclose(timeline[:, :, 2:], falls[:, :, 2:], atol=1e-5)
    assert np.abs(rises - falls).max((0, 1, 3, 4)).min() > 2e-4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "offload"),
    [("wan", "group"), extended("wan", "sequential"), extended("ltx2", "group")],
)
def test_offloading_leaves_the_output_unchanged(root: Path, model: str, offload: str) -> None:
    """On a simulated GPU, with a timeline, a LoRA, fp8 weights and two batches."""
    words = (*GENERATE, "--format", "png", "--dtype", "float32", "--fp8", "--vae-tiling")
    words += ("--motion", "0:rises", "--motion", "5:falls", "--frames", 9, "--steps", 2)
    words += ("--repeat", 2, "--batch-size", 1, "--seed", 117735731707651)  # the control differs
    if model == "ltx2":
        words += (
            "--model",
            amplify_text_attention(save_ltx2(root / "ltx2")),
            "--height",
            64,
            "--width",
            64,
        )
    else:
        words += ("--model", "sensitive", "--guidance", 9)
        words += ("--lora", "lora.safetensors", "--transformer-2", "scaled.safetensors")
    words = in_process.keep_last_model(*words)
    gpu, cpu = root / f"{model}-{offload}", root / f"{model}-cpu"
    done = program.run(root, *words, "--offload", offload, "--out", gpu, command=ON_GPU)
    assert done.returncode == 0, done.stderr
    assert in_process.run(root, *words, "--out", cpu).returncode == 0
    for one, other in zip(read_records(gpu), read_records(cpu), strict=True):
        assert np.abs(read_png(gpu / one["file"]) - read_png(cpu / other["file"])).max() <= 1
    control = root / f"{model}-control"
    words = tuple("5:sits" if word == "5:falls" else word for word in words)
    assert in_process.run(root, *words, "--repeat", 1, "--out", control).returncode == 0
    frames = [read_png(folder / read_records(folder)[0]["file"]) for folder in (cpu, control)]
    assert np.abs(frames[0] - frames[1]).max() > 2


def read_png(folder: Path) -> Any:
    return np.stack([np.asarray(Image.open(file), float) for file in sorted(folder.iterdir())])


def test_planner_reports_and_records_a_plan_that_changes_the_output(root: Path) -> None:
    size = {"height": 16, "width": 512, "num_inference_steps": 1}
    model, config = resolve(str(root / "wan")), load_runner(root / "wan", **size).config
    networks, request = collect_component_infos(model), build_batch_spec(model, config, 1)
    exact = estimate_peak_memory(networks, request, next(iter_plans(16, "cpu", networks)), "cpu")
    words = (*GENERATE, "--width", 512, "--steps", 1, "--device", "cpu", "--out", "planned")
    done = in_process.run(root, *words, f"max_memory={exact - 1}")
    assert done.returncode == 0, done.stderr
    assert "Using VAE tiling changes the output, but no lossless plan fits" in done.stderr
    (record,) = read_records(root / "planned")
    assert record["settings"]["vae_tiling"] == "max_memory"
    assert "fp8" not in record["settings"]
    done = in_process.run(root, *words, f"max_memory={exact - 1}", "--json")
    assert json.loads(done.stdout)["skipped"] == 1
    assert_one_line(in_process.run(root, *words, "--fp8"), 2, "was generated with fp8 False")
    done = in_process.run(root, *words, f"max_memory={exact}", "--overwrite")
    assert "changes the output" not in done.stderr
    assert "vae_tiling" not in read_records(root / "planned")[-1]["settings"]


def describe_wan(blocks: int, heads: int, ffn: int, vae: dict[str, Any]) -> dict[str, Any]:
    """Describe a full-size Wan from its widths. `scripts/gpu/memory.py` builds the real models."""
    width = 128 * heads
    block = 8 * width**2 + 2 * width * ffn
    config = {"num_attention_heads": heads, "attention_head_dim": 128, "ffn_dim": ffn}
    transformer = ComponentInfo(
        "transformer",
        "WanTransformer3DModel",
        parameters=blocks * block + 9 * width**2,
        largest=6 * width**2,
        config=config | {"patch_size": (1, 2, 2)},
        blocks=blocks,
        block_parameters=blocks * block,
    )
    text = ComponentInfo("text_encoder", "UMT5", 5_681_000_000, 256_384 * 4096, {"num_heads": 64})
    size = 705_000_000 if vae.get("is_residual") else 127_000_000
    decoder = ComponentInfo("vae", "AutoencoderKLWan", size, 28_000_000, vae)
    return {part.name: part for part in (transformer, text, decoder)}


def test_planner_prefers_exact_plans_and_meets_the_vram_targets() -> None:
    a14b = describe_wan(40, 40, 13824, {"base_dim": 96})
    a14b["transformer_2"] = replace(a14b["transformer"], name="transformer_2")
    vae = {"decoder_base_dim": 256, "scale_factor_spatial": 16, "patch_size": 2}
    small = describe_wan(30, 24, 14336, vae | {"is_residual": True})

    def plan(networks: Any, size: tuple[int, int, int], gigabytes: int, **options: Any) -> str:
        request, device = BatchSpec(1, *size, predictions=2, item=2), options.pop("device", "cuda")
        return str(
            find_fastest_plan(networks, request, 16, device, gigabytes * 10**9, **options)[0]
        )

    assert plan(small, (121, 704, 1280), 12) == "group offload, VAE tiling"
    assert plan(small, (121, 704, 1280), 24) == "model offload, VAE tiling"
    assert plan(a14b, (81, 480, 832), 40) == "model offload"
    assert plan(a14b, (81, 480, 832), 24) == "group offload"
    assert plan(a14b, (81, 480, 832), 24, fp8=True) == "model offload, fp8 weights"
    assert plan(a14b, (81, 480, 832), 64, device="cpu") == "all components in memory, fp8 weights"
