"""Motion prompts in the diffusers Wan and LTX-Video pipelines, tested with tiny models."""

import json
import multiprocessing
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import diffusers
import numpy as np
import pytest
import torch
from diffusers import (
    ContextParallelConfig,
    DiffusionPipeline,
    FirstBlockCacheConfig,
    LTXPipeline,
    PyramidAttentionBroadcastConfig,
    WanPipeline,
)
from peft import LoraConfig
from torch import Tensor, distributed

from demo_t2v.backbones.activations import BatchSpec
from demo_t2v.backbones.guided_transformer import FrameTextProcessor
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.diffusion.guidance import NEGATIVES, PROMPTS, Condition, make_guidance
from demo_t2v.inference.pipeline_calls import get_calls
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanMotionPipeline
from demo_t2v.web.fields import RequestError
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.server import open_session
from demo_t2v.weights.memory import MemoryPlan, estimate_activation_bytes, read_component_infos
from demo_t2v.weights.model import get_model_info
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.backbone_runs import amplify_text_attention
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import differ
from helpers.program import ON_GPU, assert_one_line, run
from helpers.systems import needs_fork, needs_sparse_files
from helpers.tiny_video_models import (
    follow_authors,
    ltx_components,
    wan_components,
    wan_transformer,
)

CONTENT, LEFT, UP = "in the sky, a car", "moves to the left", "rises"
LENGTH = 16


def latents(pipeline: Any, prompt: str = CONTENT, steps: int = 2, **options: Any) -> Tensor:
    """Generate 17 frames from a fixed seed."""
    pipeline.set_progress_bar_config(disable=True)
    frames: Tensor = pipeline(
        prompt,
        height=32,
        width=32,
        num_frames=17,
        num_inference_steps=steps,
        max_sequence_length=LENGTH,
        generator=torch.Generator().manual_seed(0),
        **{"output_type": "latent"} | options,
    ).frames
    return frames


def call_arguments(prompt: str, negative_prompt: str = "") -> dict[str, Any]:
    """Return the call arguments that `texts` reads."""
    names = "prompt", "negative_prompt", "num_frames", "max_sequence_length"
    return dict(zip(names, (prompt, negative_prompt, 17, LENGTH), strict=True))


@pytest.fixture(scope="module")
def wan() -> WanMotionPipeline:
    return WanMotionPipeline(**wan_components())


@pytest.fixture(scope="module")
def ltx() -> LTXMotionPipeline:
    return LTXMotionPipeline(**ltx_components())


@pytest.mark.parametrize(
    ("ours", "plain", "components", "scale"),
    [
        (WanMotionPipeline, WanPipeline, wan_components, 5.0),
        (LTXMotionPipeline, LTXPipeline, ltx_components, 3.0),
    ],
)
def test_single_motion_prompt_equals_the_concatenated_prompt(
    ours: Any, plain: Any, components: Any, scale: float
) -> None:
    parts = components()
    pipeline = ours(**parts)
    expected = latents(follow_authors(plain)(**parts), f"{CONTENT} {LEFT}")
    for options in ({}, {"guider": make_guidance(scale)}):
        assert torch.equal(latents(pipeline, f"{CONTENT} {LEFT}", **options), expected)
    for options in ({"motion_prompt": LEFT}, {"motion_prompt": [(0, LEFT), (9, LEFT)]}):
        # diffusers runs both predictions of LTX-Video as one batch, which rounds differently.
        difference = (latents(pipeline, **options) - expected).abs().max()
        assert difference <= (0 if plain is WanPipeline else 1e-4)
    turned = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    assert not torch.allclose(turned, expected, atol=1e-4)


def add_one(_pipeline: Any, _step: int, _time: Any, tensors: dict[str, Tensor]) -> dict[str, Any]:
    """Add 1 to the latents, as a diffusers step callback."""
    return {"latents": tensors["latents"] + 1}


@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("wan", {"num_videos_per_prompt": 2, "guidance_scale": 1.0}),
        ("wan", {"callback_on_step_end": add_one}),
        (
            "wan",
            {
                "prompt": [CONTENT, UP],
                "negative_prompt": ["falls", "rises"],
                "num_videos_per_prompt": 3,
            },
        ),
        ("ltx", {"num_videos_per_prompt": 2, "negative_prompt": "falls"}),
        ("ltx", {"num_videos_per_prompt": 2, "output_type": "pt"}),
        ("ltx", {"frame_rate": 8}),
        ("ltx", {"fps": 8}),
        ("ltx", {"output_type": "pt", "decode_timestep": 0.3, "decode_noise_scale": 0.5}),
    ],
)
def test_diffusers_arguments_work_with_motion_prompts(
    request: pytest.FixtureRequest, model: str, options: dict[str, Any]
) -> None:
    """Each argument changes the result, in the same way as for the concatenated prompt."""
    pipeline = request.getfixturevalue(model)
    prompt = options.pop("prompt", CONTENT)
    joined = f"{prompt} {LEFT}" if isinstance(prompt, str) else [f"{one} {LEFT}" for one in prompt]
    motion = LEFT if isinstance(prompt, str) else [LEFT] * len(prompt)
    found = latents(pipeline, prompt, motion_prompt=motion, **options)
    assert torch.allclose(found, latents(pipeline, joined, **options), atol=1e-4)
    baseline = latents(pipeline, joined, output_type=options.get("output_type", "latent"))
    assert found.shape != baseline.shape or not torch.allclose(found, baseline, atol=1e-3)


def test_first_block_cache_preserves_guidance(ltx: LTXMotionPipeline) -> None:
    """The first step is exact only if each condition has a separate cache."""
    transformer = ltx.transformer
    options = {"motion_prompt": LEFT, "content_guidance_scale": 3.0, "motion_guidance_scale": 8.0}
    expected = latents(ltx, steps=1, **options)
    transformer.enable_cache(FirstBlockCacheConfig(threshold=100.0))
    try:
        assert torch.equal(latents(ltx, steps=1, **options), expected)
        assert ltx.transformer is transformer
    finally:
        transformer.disable_cache()


def test_cache_shared_across_conditions_is_rejected(ltx: LTXMotionPipeline) -> None:
    config = PyramidAttentionBroadcastConfig(spatial_attention_block_skip_range=2)
    config.current_timestep_callback = lambda: 500  # older diffusers needs it; 0.45 has no argument
    ltx.transformer.enable_cache(config)
    try:
        with pytest.raises(ValueError, match="PyramidAttentionBroadcastConfig shares its state"):
            latents(ltx, motion_prompt=LEFT)
    finally:
        ltx.transformer.disable_cache()


def test_lora_scale_is_applied() -> None:
    pipeline = WanMotionPipeline(**wan_components())
    pipeline.transformer.add_adapter(
        LoraConfig(r=3, lora_alpha=5, target_modules=["to_q", "to_v"], init_lora_weights=False)
    )
    half = {"attention_kwargs": {"scale": 0.5}}
    found = latents(pipeline, motion_prompt=LEFT, **half)
    assert torch.equal(found, latents(pipeline, f"{CONTENT} {LEFT}", **half))
    assert not torch.allclose(found, latents(pipeline, motion_prompt=LEFT), atol=1e-4)


def test_each_latent_frame_attends_to_its_text(wan: WanMotionPipeline) -> None:
    """Compare three frames of four tokens with the original processor run frame by frame."""
    attention = wan.transformer.blocks[0].attn2
    hidden, texts = torch.randn(2, 12, 24), torch.randn(2, 3 * LENGTH, 24)
    processor = FrameTextProcessor(attention.processor, 3, LENGTH)
    with torch.no_grad():
        found = processor(attention, hidden, texts)
        for frame, text in zip(range(3), texts.split(LENGTH, dim=1), strict=True):
            tokens = slice(4 * frame, 4 * frame + 4)
            alone = attention(hidden[:, tokens], text)
            assert torch.allclose(found[:, tokens], alone, atol=1e-6)


def check_parallel_timeline(rank: int, group: Path) -> None:
    """Assert that two ranks with half of the tokens each match a single process."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.accelerator.device_count = lambda: 1  # diffusers queries this even on a CPU
    torch.accelerator.current_accelerator = lambda **_: torch.device("cpu")  # not the build's CUDA
    pipeline = WanMotionPipeline(**wan_components())
    alone = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    limit = timedelta(minutes=2)  # in case the other rank has failed
    distributed.init_process_group("gloo", f"file://{group}", limit, rank=rank, world_size=2)
    pipeline.transformer.enable_parallelism(config=ContextParallelConfig(ulysses_degree=2))
    both = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    torch.testing.assert_close(both, alone, rtol=0, atol=1e-5)


@needs_fork
def test_timeline_works_with_context_parallelism(tmp_path: Path) -> None:
    """The third of five latent frames is split across both ranks."""
    context = multiprocessing.get_context("fork")
    processes = [
        context.Process(target=check_parallel_timeline, args=(rank, tmp_path / "group"))
        for rank in range(2)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert [process.exitcode for process in processes] == [0, 0]


def test_timeline_weights_per_latent_frame(wan: WanMotionPipeline) -> None:
    """Latent frames cover frames 0, 1 to 4, 5 to 8, ..., and are centered at 0, 3, 7, ..."""

    def second(start: int, crossfade: float = 0.0) -> list[float]:
        timeline = [(0, "a"), (start, "b")]
        ((texts, weights),) = wan.build_weighted_texts(call_arguments(""), timeline, crossfade)[
            PROMPTS
        ]
        assert texts == ["a", "b"]
        assert torch.allclose(weights.sum(1), torch.ones(5))
        return [round(value, 3) for value in weights[:, 1].tolist()]

    assert second(7) == [0, 0, 1, 1, 1]
    assert second(8) == [0, 0, 0, 1, 1]
    # A linear ramp from frame 4 to 12, centered at 8: ((3.5, 7.5, 11.5, 15.5) - 4) / 8.
    assert second(8, 8) == [0, 0, 0.438, 0.938, 1]


def test_content_and_motion_have_separate_guidance_scales(wan: WanMotionPipeline) -> None:
    """One Euler step is linear in the prediction, so the results combine like predictions."""
    nothing, content, complete = (
        latents(wan, text, 1, guidance_scale=1.0)
        for text in ("blurry", CONTENT, f"{CONTENT} {LEFT}")
    )
    scales = {"content_guidance_scale": 3.0, "motion_guidance_scale": 8.0}
    found = latents(wan, steps=1, motion_prompt=LEFT, negative_prompt="blurry", **scales)
    expected = nothing + 3 * (content - nothing) + 8 * (complete - content)
    assert torch.allclose(found, expected, atol=1e-4)
    assert (complete - content).abs().max() > 0.01


@pytest.mark.parametrize(
    ("options", "high", "low"),
    [
        ({"guidance_scale_2": 2, "motion_guidance_scale": 7}, (4, 7), (2, 7)),
        ({"guidance_scale_2": 2, "content_guidance_scale": 0}, (0, 4), (0, 2)),
        ({"guidance_scale_2": 2, "motion_guidance_scale": 4}, (4, 4), (2, 4)),
        ({"guidance_scale_2": 2, "guidance_scale": 1}, (1, 1), (2, 2)),
        ({"guidance_scale_2": 0}, (4, 4), (1, 1)),
        ({"motion_guidance_scale": 0}, (4, 0), (4, 0)),
        ({"guider": make_guidance(3, 5, guidance_interval=(0.4, 0.6))}, (1, 1), (5, 3)),
    ],
)
def test_each_expert_combines_its_scale_with_the_separate_scales(
    wan: WanMotionPipeline, options: dict[str, Any], high: tuple[int, int], low: tuple[int, int]
) -> None:
    """`high` and `low` are the content and motion scales at the noise levels 1 and 0.5."""
    experts = {"transformer": wan.transformer, "transformer_2": wan_transformer()}
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler(shift_terminal=0.5)
    parts = wan.components | experts | {"scheduler": scheduler}
    pipeline = WanMotionPipeline(**parts, boundary_ratio=0.9)
    noise = torch.randn(1, 4, 5, 4, 4)
    options = {"guidance_scale": 4, "negative_prompt": UP, "latents": noise} | options
    found = latents(pipeline, motion_prompt=LEFT, **options)
    texts = wan.encode_texts([UP, CONTENT, f"{CONTENT} {LEFT}"], LENGTH)
    expected = noise
    for expert, time, scales in zip(experts.values(), (1000, 500), (high, low), strict=True):
        batch = expected.repeat(3, 1, 1, 1, 1)
        negative, content, both = expert(batch, torch.full((3,), time), **texts).sample
        assert min((both - content).abs().max(), (content - negative).abs().max()) > 0.01
        guided = negative + scales[0] * (content - negative) + scales[1] * (both - content)
        expected = expected - 0.5 * guided
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)


def test_guider_can_apply_the_motion_prompt_first(wan: WanMotionPipeline) -> None:
    texts = (UP, LEFT, f"{CONTENT} {LEFT}")
    negative, motion, both = (latents(wan, text, 1, guidance_scale=1.0) for text in texts)
    guider = make_guidance(3, motion_guidance_scale=8, guidance_order="motion")
    found = latents(wan, steps=1, motion_prompt=LEFT, negative_prompt=UP, guider=guider)
    expected = negative + 8 * (motion - negative) + 3 * (both - motion)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)


@pytest.mark.parametrize("model", ["wan", "ltx"])
def test_guider_replaces_the_default_scale(request: pytest.FixtureRequest, model: str) -> None:
    pipeline = request.getfixturevalue(model)
    found = latents(pipeline, steps=1, guider=make_guidance(7))
    assert torch.equal(found, latents(pipeline, steps=1, guidance_scale=7))
    assert differ(found, latents(pipeline, steps=1))


@pytest.mark.parametrize("model", ["wan", "ltx"])
def test_timeline_follows_fps_and_crossfade(request: pytest.FixtureRequest, model: str) -> None:
    generate = partial(latents, request.getfixturevalue(model), steps=1, fps=6)
    found = generate(motion_prompt=f"0s: {LEFT}; 1.5s: {UP}")
    assert torch.equal(found, generate(motion_prompt=[(0, LEFT), (9, UP)]))
    assert differ(found, generate(motion_prompt=[(0, LEFT), (5, UP)]))
    assert differ(found, generate(motion_prompt=[(0, LEFT), (9, UP)], motion_crossfade=8))


@pytest.mark.parametrize("version", ["A14B", "TI2V-5B"])
def test_wan_2_2_matches_diffusers(version: str) -> None:
    """A14B has two transformers, and TI2V-5B uses per-token timesteps."""
    parts, options = wan_components() | {"expand_timesteps": True}, dict[str, float]()
    if version == "A14B":
        parts = wan_components() | {"transformer_2": wan_transformer(), "boundary_ratio": 0.9}
        options = {"guidance_scale": 4.0, "guidance_scale_2": 2.0}
    expected = latents(WanPipeline(**parts), f"{CONTENT} {LEFT}", **options)
    pipeline = WanMotionPipeline(**parts)
    assert torch.equal(latents(pipeline, motion_prompt=LEFT, **options), expected)


def test_long_prompt_is_truncated_to_fit_the_motion_prompt(
    wan: WanMotionPipeline, caplog: pytest.LogCaptureFixture
) -> None:
    """Of the 16 tokens, 14 are available for text. The longest motion prompt needs 4."""
    long = "the car moves to the left " * 2
    arguments = call_arguments(f"{long}and rises", f"{long}the car falls")
    texts = wan.build_weighted_texts(arguments, [(0, UP), (9, LEFT)])
    kept = "the car moves to the left the car moves to"
    assert texts[PROMPTS][0][0] == [f"{kept} {UP}", f"{kept} {LEFT}"]
    assert texts[Condition(content=True, motion=False)][0][0] == [kept]
    assert texts[NEGATIVES][0][0] == [f"{kept} the left the car"]
    dropped = [message.rpartition(": ")[2] for message in caplog.messages]
    assert dropped == ["'the left and rises'", "'falls'"]
    # A multi-token word is dropped entirely, while Chinese is cut at a token boundary.
    assert wan.truncate_prompt("moves zebrafish", [""], 5) == "moves"
    assert wan.truncate_prompt("\u5c0f\u718a\u732b", [""], 9) == "\u5c0f\u718a"


def test_each_prompt_in_a_batch_uses_its_motion_prompt(wan: WanMotionPipeline) -> None:
    motions = [LEFT, [(0, LEFT), (9, UP)]]
    noise = torch.randn(1, 4, 5, 4, 4)
    both = latents(
        wan, [CONTENT, CONTENT], motion_prompt=motions, latents=noise.repeat(2, 1, 1, 1, 1)
    )
    for video, motion in zip(both, motions, strict=True):
        alone = latents(wan, motion_prompt=[motion], latents=noise)[0]
        assert torch.allclose(video, alone, atol=1e-4)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"motion_guidance_scale": 7.0}, "requires a `motion_prompt`"),
        ({"motion_prompt": LEFT, "prompt": None}, "`prompt` is required"),
        ({"motion_prompt": [LEFT, UP]}, "`motion_prompt`.* 2.* 1"),
        ({"motion_prompt": [(0, LEFT), (17, UP)]}, "frame 17"),
        ({"motion_prompt": [(0, LEFT), (5, UP), (7, LEFT)]}, "frame 5.*frames 5 to 8"),
        (
            {"motion_prompt": LEFT, "guider": make_guidance(2.0, bypass_guidance_scale=1.0)},
            "bypass",
        ),
        (
            {"motion_prompt": [UP, " ".join([LEFT] * 4)], "prompt": [CONTENT, CONTENT]},
            "'moves .*16 tokens.* 14",
        ),
    ],
)
def test_invalid_arguments_are_rejected(
    wan: WanMotionPipeline, options: dict[str, Any], message: str
) -> None:
    with pytest.raises((ValueError, MotionPromptError), match=message):
        latents(wan, **{"prompt": CONTENT, **options})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("prompt_embeds", torch.zeros(1, LENGTH, 16)),
        ("prompt_attention_mask", torch.ones(1, LENGTH)),
        ("negative_prompt_embeds", torch.zeros(1, LENGTH, 16)),
        ("negative_prompt_attention_mask", torch.ones(1, LENGTH)),
        ("guidance_rescale", 0.7),
        ("callback_on_step_end_tensor_inputs", ["latents", "negative_prompt_embeds"]),
    ],
)
def test_arguments_that_conflict_with_motion_prompts_are_rejected(
    ltx: LTXMotionPipeline, name: str, value: Any
) -> None:
    with pytest.raises(ValueError, match=f"^`{name}` .*`motion_prompt` or `guider`"):
        latents(ltx, motion_prompt=LEFT, **{name: value})


def test_both_wan_2_2_transformers_are_prepared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both are compiled, and each keeps its default guidance scale unless one is configured."""
    compiled: list[Any] = []
    monkeypatch.setattr("demo_t2v.core.compiler.compile_blocks", compiled.append)
    parts = wan_components() | {"transformer_2": wan_transformer(), "boundary_ratio": 0.875}
    pipeline = WanMotionPipeline(**parts)
    config = get_model_info(pipeline).resolve_config(InferenceConfig(compile=True))
    get_calls(pipeline).compile_denoisers()
    assert compiled == [parts["transformer"], parts["transformer_2"]]
    assert get_calls(pipeline).get_pipeline_arguments(config)["guidance_scale_2"] == 3.0
    for change, second in (
        ({"guidance_scale": 6.0}, None),
        ({"content_guidance_scale": 6.0, "motion_guidance_scale": 6.0}, None),
        ({"motion_guidance_scale": 6.0}, 3.0),
        ({"guidance_interval": (0.5, 1.0)}, 3.0),
    ):
        arguments = get_calls(pipeline).get_pipeline_arguments(config.model_copy(update=change))
        assert arguments.get("guidance_scale_2") == second, change


def test_motion_guidance_keeps_the_content_scale_of_each_expert() -> None:
    parts = wan_components() | {"transformer_2": wan_transformer(), "boundary_ratio": 0.875}
    pipeline = WanMotionPipeline(**parts)
    config = get_model_info(pipeline).resolve_config(InferenceConfig(motion_guidance_scale=6.0))
    arguments = get_calls(pipeline).get_pipeline_arguments(config)
    del arguments["output_type"]
    shared = {"steps": 4, "motion_prompt": LEFT}
    found = latents(pipeline, guider=make_guidance(**config.guidance_kwargs), **arguments, **shared)
    shared |= {"guidance_scale": 4.0, "motion_guidance_scale": 6.0, "flow_shift": config.flow_shift}
    assert torch.equal(found, latents(pipeline, guidance_scale_2=3.0, **shared))
    assert not torch.equal(found, latents(pipeline, **shared))


def test_ltx_receives_fps_and_decoder_noise(ltx: LTXMotionPipeline) -> None:
    arguments = get_calls(ltx).get_pipeline_arguments(
        get_model_info(ltx).resolve_config(InferenceConfig(fps=8))
    )
    decoding = {"decode_timestep": 0.05, "decode_noise_scale": 0.025}
    assert arguments == {"fps": 8, "output_type": "np"} | decoding


@pytest.fixture(scope="module")
def folder(wan: WanMotionPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the saved model `wan`, which plain diffusers can load too."""
    root = tmp_path_factory.mktemp("wan")
    wan.save_pretrained(root / "wan")
    amplify_text_attention(root / "wan")
    assert type(DiffusionPipeline.from_pretrained(root / "wan")) is WanPipeline
    return root


def test_sentencepiece_only_tokenizer_loads(tmp_path: Path) -> None:
    """The LTX-Video repository has no `tokenizer.json`."""
    from sentencepiece import SentencePieceTrainer

    LTXMotionPipeline(**ltx_components()).save_pretrained(tmp_path)
    shutil.rmtree(tmp_path / "tokenizer")
    (tmp_path / "tokenizer").mkdir()
    SentencePieceTrainer.train(
        sentence_iterator=iter([CONTENT, LEFT, UP]),
        model_prefix=str(tmp_path / "tokenizer/spiece"),
        vocab_size=32,
        pad_id=0,
        eos_id=1,
        unk_id=2,
        bos_id=-1,
        hard_vocab_limit=False,
        minloglevel=2,
    )
    config = {"tokenizer_class": "T5Tokenizer", "model_max_length": 128, "extra_ids": 0}
    (tmp_path / "tokenizer/tokenizer_config.json").write_text(json.dumps(config))
    index = tmp_path / "model_index.json"
    index.write_text(index.read_text("utf-8").replace("CLIPTokenizer", "T5Tokenizer"))
    pipeline = resolve(str(tmp_path)).load("cpu")
    ids = pipeline.tokenizer(LEFT).input_ids
    assert pipeline.tokenizer.decode(ids, skip_special_tokens=True) == LEFT


SMALL = ("--model", "wan", "--height", "16", "--width", "32", "--frames", "9", "--steps", "1")


def test_cli_generates_with_wan(folder: Path) -> None:
    rows = ["id,prompt,motion", f'1,"{CONTENT}",0: rises; 5: falls', f'2,"{CONTENT}",']
    (folder / "list.csv").write_text("\n".join(rows))
    words = ("generate", "--prompts", "list.csv", *SMALL, "--max-memory", "8GB", "--json")
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    assert [video["id"] for video in json.loads(done.stdout)["videos"]] == ["1", "2"]
    lines = (folder / "outputs/manifest.jsonl").read_text("utf-8").splitlines()
    assert json.loads(lines[0])["settings"]["fps"] == 16
    assert json.loads(in_process.run(folder, *words).stdout)["skipped"] == 2


def test_memory_estimate_works_without_vae_scale_factors(folder: Path) -> None:
    """The Wan 2.1 VAE config omits the scale factors."""
    networks = read_component_infos(folder / "wan")
    request = BatchSpec(batch=1, frames=81, height=480, width=832, predictions=2, item=2)
    factors = ("scale_factor_spatial", "scale_factor_temporal")
    config = {key: value for key, value in networks["vae"].config.items() if key not in factors}
    without = networks | {"vae": replace(networks["vae"], config=config)}
    assert estimate_activation_bytes(without, request, MemoryPlan(1)) == estimate_activation_bytes(
        networks, request, MemoryPlan(1)
    )


def test_offloading_does_not_change_the_videos(folder: Path) -> None:
    """On a simulated GPU, the second video starts with the transformer offloaded."""
    words = ("generate", CONTENT, "--motion", "0: rises", "--motion", "5: falls", *SMALL)
    words += ("--repeat", "2", "--batch-size", "1", "--format", "png", "--dtype", "float32")
    result = run(folder, *words, "--offload", "model", "--out", "gpu", command=ON_GPU)
    assert result.returncode == 0, result.stderr
    assert in_process.run(folder, *words, "--device", "cpu", "--out", "cpu").returncode == 0
    control = [word.replace("5: falls", "2: falls") for word in words]
    assert in_process.run(folder, *control, "--out", "control").returncode == 0
    for index in range(2):
        expected, found, other = (
            read_frames(sorted(folder.glob(f"{out}/*/"))[index])
            for out in ("cpu", "gpu", "control")
        )
        assert np.abs(expected.astype(int) - other).max() > 2
        assert np.abs(expected.astype(int) - found).max() <= 1  # the devices round differently


@pytest.fixture
def hub(folder: Path, tmp_path: Path) -> Iterator[type[FolderHub]]:
    """Serve the model as the repository `org/wan`."""
    shutil.copytree(folder / "wan", tmp_path / "hub/org/wan")
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        yield handler


def test_cli_downloads_a_hub_repository(
    hub: type[FolderHub],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Large downloads are announced. The threshold is lowered to 10 kB here."""
    monkeypatch.setattr("demo_t2v.loaders.hub_download._LARGE_DOWNLOAD_BYTES", 10_000)
    words = (
        "generate",
        CONTENT,
        "--motion-prompt",
        LEFT,
        *SMALL[2:],
        "--model",
        "org/wan",
        "--json",
    )
    done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)["videos"]) == 1
    assert "org/wan: Downloading" in caplog.text
    names = [name for name, _ in hub.sent]
    weights = [name for name in names if name.endswith(".safetensors")]
    parts = {name.partition("/")[0] for name in weights}
    assert parts == {"text_encoder", "transformer", "vae"}
    assert len(weights) == 2 * len(parts)  # the headers are fetched first
    assert len(names) == len(set(names)) + len(parts)


@pytest.mark.parametrize(
    ("option", "line"),
    [("--max-memory=1MB", "this model needs at least"), ("--offload=model", "requires a GPU")],
)
def test_memory_options_are_checked_before_the_download(
    hub: type[FolderHub], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, line: str
) -> None:
    monkeypatch.setattr("demo_t2v.loaders.hub_download._LARGE_DOWNLOAD_BYTES", 10_000)
    words = ("generate", CONTENT, "--model", "org/wan", "--device", "cpu", option)
    assert_one_line(in_process.run(tmp_path, *words), 2, line)
    assert hub.sent
    assert not [*tmp_path.rglob("snapshots/**/*.safetensors")]


def test_python_code_loads_a_repository(hub: type[FolderHub], tmp_path: Path) -> None:
    assert WanMotionPipeline.from_pretrained("org/wan").transformer.num_parameters()
    assert hub.sent
    with refuse() as address, hub_at(address, tmp_path):
        assert WanMotionPipeline.from_pretrained("org/wan").transformer.num_parameters()


@pytest.mark.usefixtures("hub")
def test_resumed_download_needs_space_only_for_missing_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    weights = resolve("org/wan").folder / "vae/diffusion_pytorch_model.safetensors"
    size = weights.stat().st_size
    weights.resolve().unlink()
    weights.unlink(missing_ok=True)  # the link, if the cache uses links
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size))
    assert resolve("org/wan").folder == weights.parents[1]
    assert weights.stat().st_size == size


@pytest.mark.usefixtures("hub")
def test_weights_that_can_stay_memory_mapped_are_downloaded(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr("demo_t2v.loaders.hub_download._LARGE_DOWNLOAD_BYTES", 0)
    monkeypatch.setattr("demo_t2v.weights.memory.get_ram_and_swap", lambda: 999)
    words = ("generate", CONTENT, *SMALL[2:], "--model", "org/wan", "--dtype", "float32")
    done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    assert "only 999 bytes of RAM and swap" in caplog.text


@needs_sparse_files
@pytest.mark.parametrize(
    ("disk", "memory", "dtype", "line"),
    [
        (30, 8, "bfloat16", "org/wan need 10.0 GB of memory in bfloat16, but only 8.0 GB"),
        (15, 64, "float32", "The download needs 20.0 GB, but"),
    ],
)
def test_a_model_that_is_too_large_is_not_downloaded(
    hub: type[FolderHub],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    disk: int,
    memory: int,
    dtype: str,
    line: str,
) -> None:
    weights = hub.folder / "org/wan/transformer/diffusion_pytorch_model.safetensors"
    tensor = {"dtype": "F32", "shape": [5, 10**9], "data_offsets": [0, 20 * 10**9]}
    header = json.dumps({"weight": tensor, "__metadata__": {"format": "pt"}}).encode()
    weights.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(weights, 8 + len(header) + 20 * 10**9)  # a sparse file
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=disk * 10**9))
    monkeypatch.setattr("demo_t2v.weights.memory.get_ram_and_swap", lambda: memory * 10**9)
    monkeypatch.setattr("demo_t2v.core.host_resources.HAS_GROWING_SWAP", False)
    words = ("generate", CONTENT, "--model", "org/wan", "--device", "cpu", "--dtype", dtype)
    done = in_process.run(tmp_path, *words)
    assert_one_line(done, 2, line)
    downloaded = [path for path in tmp_path.rglob("snapshots/**/*") if path.is_file()]
    assert {file.suffix for file in downloaded} == {".json"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--motion-guidance", "7"], "--motion-prompt"),
        (["--frames", "10"], "9 or 13"),
        (["--height", "40"], "32 or 48"),
        (["--speed", "2x"], "`speed`"),
        (["--motion", "0: a", "--motion", "5: b", "--motion", "6: c"], "frames 5 to 8 as one"),
        (["--max-memory", "10MB"], "this model needs at least"),
        (["--motion-prompt", "rises " * 600], "motion prompt 'rises rises "),
    ],
)
def test_unsupported_settings_are_rejected(folder: Path, words: list[str], message: str) -> None:
    done = in_process.run(folder, "generate", CONTENT, *SMALL, "--out", "new", *words)
    assert_one_line(done, 2, message)
    assert not (folder / "new").exists()


@pytest.mark.parametrize("command", [["explain", "a car"], ["evaluate", "sensitivity"]])
def test_demo_only_commands_reject_wan(folder: Path, command: list[str]) -> None:
    done = in_process.run(folder, *command, "--model", "wan")
    assert_one_line(done, 2, "WanPipeline", "DEMO model")


def test_web_ui_generates_with_wan(folder: Path, tmp_path: Path) -> None:
    session = open_session(InferenceConfig(model=str(folder / "wan"), device="cpu"), tmp_path)
    limits = session.limits
    assert {"compare", "attention"}.isdisjoint(limits.tabs)
    assert [limits.fields[name].start for name in ("fps", "width")] == [16, 832]
    assert limits.fields["num_frames"].step == 4
    values = limits.get_initial_values(num_inference_steps=1, num_frames=9, width=32, height=32)
    with pytest.raises(RequestError, match="frames 5 to 8 as one"):
        limits.read_form("decompose", CONTENT, "0: a; 5: b; 6: c", *values)
    request = limits.read_form("decompose", CONTENT, "0: rises; 5: falls", *values)
    *_, result = session.generate(request)
    assert isinstance(result, GenerationResult)
    assert len(read_frames(result.videos[0].mp4)) == 9


def test_bin_weights_of_wan_work_after_the_advised_conversion(tmp_path: Path) -> None:
    WanPipeline(**wan_components()).save_pretrained(tmp_path / "old", safe_serialization=False)
    advice = "diffusers.DiffusionPipeline.from_pretrained(FOLDER).save_pretrained(NEW_FOLDER)"
    assert_one_line(in_process.run(tmp_path, "info", "--model", "old"), 2, advice)
    DiffusionPipeline.from_pretrained(tmp_path / "old").save_pretrained(tmp_path / "new")
    assert in_process.run(tmp_path, "info", "--model", "new").returncode == 0
