"""Motion prompts on diffusers' own pipelines, by tiny Wan and LTX-Video models."""

import inspect
import json
import multiprocessing
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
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

from demo_t2v.backbones.guided_transformer import FrameTextProcessor
from demo_t2v.conditioning.blend import MotionPromptError
from demo_t2v.config import InferenceConfig
from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.diffusion.guidance import NEGATIVES, PROMPTS, Condition, make_guidance
from demo_t2v.inference.pipeline_calls import own_arguments, prepare
from demo_t2v.model_zoo.memory import Plan, Request, activation_bytes, read_networks
from demo_t2v.model_zoo.model import DIFFUSERS_MODELS, model_of
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanMotionPipeline
from demo_t2v.web.fields import RequestError
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.server import open_session
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.program import ON_GPU, assert_one_line, run
from helpers.tiny_video_models import ltx_components, wan_components, wan_transformer

CONTENT, LEFT, UP = "in the sky, a car", "moves to the left", "rises"
LENGTH = 16


def latents(pipeline: Any, prompt: str = CONTENT, steps: int = 2, **options: Any) -> Tensor:
    """A video of 17 frames from the same noise in every call."""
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


def given(prompt: str, negative_prompt: str = "") -> dict[str, Any]:
    """Arguments of a call."""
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
def test_one_motion_is_the_joined_text(
    ours: Any, plain: Any, components: Any, scale: float
) -> None:
    parts = components()
    pipeline = ours(**parts)
    right = latents(plain(**parts), f"{CONTENT} {LEFT}")
    for options in ({}, {"guider": make_guidance(scale)}):
        assert torch.equal(latents(pipeline, f"{CONTENT} {LEFT}", **options), right)
    for options in ({"motion_prompt": LEFT}, {"motion_prompt": [(0, LEFT), (9, LEFT)]}):
        # diffusers runs both predictions of LTX-Video as one batch, which rounds differently.
        difference = (latents(pipeline, **options) - right).abs().max()
        assert difference <= (0 if plain is WanPipeline else 1e-4)
    turned = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    assert not torch.allclose(turned, right, atol=1e-4)


def add_one(_pipeline: Any, _step: int, _time: Any, tensors: dict[str, Tensor]) -> dict[str, Any]:
    """A callback of diffusers."""
    return {"latents": tensors["latents"] + 1}


@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("wan", {"num_videos_per_prompt": 2, "guidance_scale": 1.0}),
        ("wan", {"callback_on_step_end": add_one}),
        ("wan", {"prompt": [CONTENT, UP], "negative_prompt": ["falls", "rises"]}),
        ("ltx", {"num_videos_per_prompt": 2, "negative_prompt": "falls"}),
        ("ltx", {"num_videos_per_prompt": 2, "output_type": "pt"}),
        ("ltx", {"frame_rate": 8}),
        ("ltx", {"fps": 8}),
        ("ltx", {"output_type": "pt", "decode_timestep": 0.3, "decode_noise_scale": 0.5}),
    ],
)
def test_arguments_of_diffusers_act(
    request: pytest.FixtureRequest, model: str, options: dict[str, Any]
) -> None:
    """As with the joined text, and otherwise than without them."""
    pipeline = request.getfixturevalue(model)
    prompt = options.pop("prompt", CONTENT)
    joined = f"{prompt} {LEFT}" if isinstance(prompt, str) else [f"{one} {LEFT}" for one in prompt]
    motion = LEFT if isinstance(prompt, str) else [LEFT] * len(prompt)
    found = latents(pipeline, prompt, motion_prompt=motion, **options)
    assert torch.allclose(found, latents(pipeline, joined, **options), atol=1e-4)
    usual = latents(pipeline, joined, output_type=options.get("output_type", "latent"))
    assert found.shape != usual.shape or not torch.allclose(found, usual, atol=1e-3)


def test_caches_of_diffusers_keep_the_guidance(ltx: LTXMotionPipeline) -> None:
    """The first step of the first block cache is exact, if each condition has its own."""
    transformer = ltx.transformer
    options = {"motion_prompt": LEFT, "content_guidance_scale": 3.0, "motion_guidance_scale": 8.0}
    right = latents(ltx, steps=1, **options)
    transformer.enable_cache(FirstBlockCacheConfig(threshold=100.0))
    try:
        assert torch.equal(latents(ltx, steps=1, **options), right)
        assert ltx.transformer is transformer
    finally:
        transformer.disable_cache()


def test_a_cache_that_mixes_the_conditions_is_refused(ltx: LTXMotionPipeline) -> None:
    config = PyramidAttentionBroadcastConfig(
        spatial_attention_block_skip_range=2, current_timestep_callback=lambda: 500
    )
    ltx.transformer.enable_cache(config)
    try:
        with pytest.raises(ValueError, match="PyramidAttentionBroadcastConfig: mixes"):
            latents(ltx, motion_prompt=LEFT)
    finally:
        ltx.transformer.disable_cache()


def test_the_scale_of_an_adapter() -> None:
    pipeline = WanMotionPipeline(**wan_components())
    pipeline.transformer.add_adapter(
        LoraConfig(r=1, target_modules=["to_q", "to_v"], init_lora_weights=False)
    )
    half = {"attention_kwargs": {"scale": 0.5}}
    found = latents(pipeline, motion_prompt=LEFT, **half)
    assert torch.equal(found, latents(pipeline, f"{CONTENT} {LEFT}", **half))
    assert not torch.allclose(found, latents(pipeline, motion_prompt=LEFT), atol=1e-4)


def test_each_latent_frame_reads_its_own_text(wan: WanMotionPipeline) -> None:
    """Three frames of four tokens, by the module's own processor frame by frame."""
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
    """Fail unless two processes with half of the tokens make the video of one."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.accelerator.device_count = lambda: 1  # diffusers asks, also on a CPU
    pipeline = WanMotionPipeline(**wan_components())
    alone = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    limit = timedelta(minutes=2)  # for the other process, which may have failed
    distributed.init_process_group("gloo", f"file://{group}", limit, rank=rank, world_size=2)
    pipeline.transformer.enable_parallelism(config=ContextParallelConfig(ulysses_degree=2))
    both = latents(pipeline, motion_prompt=[(0, LEFT), (9, UP)])
    torch.testing.assert_close(both, alone, rtol=0, atol=1e-5)


def test_a_timeline_under_context_parallelism(tmp_path: Path) -> None:
    """The third of five latent frames is on both devices."""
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


def test_the_weights_of_latent_frames(wan: WanMotionPipeline) -> None:
    """Latent frames are the frames 0, 1 to 4, 5 to 8 and so on; their middles are 0, 3, 7, ..."""

    def second(start: int, crossfade: float = 0.0) -> list[float]:
        timeline = [(0, "a"), (start, "b")]
        ((texts, weights),) = wan.texts(given(""), timeline, crossfade)[PROMPTS]
        assert texts == ["a", "b"]
        assert torch.allclose(weights.sum(1), torch.ones(5))
        return [round(value, 3) for value in weights[:, 1].tolist()]

    assert second(7) == [0, 0, 1, 1, 1]
    assert second(8) == [0, 0, 0, 1, 1]
    # Linear from frame 4 to 12, and 8 is its middle: (3.5, 7.5, 11.5, 15.5) - 4 by 8.
    assert second(8, 8) == [0, 0, 0.438, 0.938, 1]


def test_content_and_motion_have_scales_of_their_own(wan: WanMotionPipeline) -> None:
    """A single Euler step is linear in the prediction, so its results combine as predictions do."""
    nothing, content, complete = (
        latents(wan, text, 1, guidance_scale=1.0)
        for text in ("blurry", CONTENT, f"{CONTENT} {LEFT}")
    )
    scales = {"content_guidance_scale": 3.0, "motion_guidance_scale": 8.0}
    found = latents(wan, steps=1, motion_prompt=LEFT, negative_prompt="blurry", **scales)
    right = nothing + 3 * (content - nothing) + 8 * (complete - content)
    assert torch.allclose(found, right, atol=1e-4)
    assert (complete - content).abs().max() > 0.01


@pytest.mark.parametrize("version", ["A14B", "TI2V-5B"])
def test_wan_2_2(version: str) -> None:
    """A14B has two transformers, and TI2V-5B a timestep for each token."""
    parts, options = wan_components() | {"expand_timesteps": True}, dict[str, float]()
    if version == "A14B":
        parts = wan_components() | {"transformer_2": wan_transformer(), "boundary_ratio": 0.9}
        options = {"guidance_scale": 4.0, "guidance_scale_2": 2.0}
    right = latents(WanPipeline(**parts), f"{CONTENT} {LEFT}", **options)
    pipeline = WanMotionPipeline(**parts)
    assert torch.equal(latents(pipeline, motion_prompt=LEFT, **options), right)


def test_a_long_prompt_makes_room_for_its_motion(
    wan: WanMotionPipeline, caplog: pytest.LogCaptureFixture
) -> None:
    """14 of the 16 tokens are words, and the longest motion prompt has 4."""
    long = "the car moves to the left " * 2
    arguments = given(f"{long}and rises", f"{long}the car falls")
    texts = wan.texts(arguments, [(0, UP), (9, LEFT)])
    kept = "the car moves to the left the car moves to"
    assert texts[PROMPTS][0][0] == [f"{kept} {UP}", f"{kept} {LEFT}"]
    assert texts[Condition(content=True, motion=False)][0][0] == [kept]
    assert texts[NEGATIVES][0][0] == [f"{kept} the left the car"]
    assert caplog.messages == [
        "the prompt is longer than 10 tokens; dropped: 'the left and rises'",
        "the prompt is longer than 14 tokens; dropped: 'falls'",
    ]
    # A word of several tokens is left out as a whole, a Chinese text up to the token.
    assert wan.cut_prompt("moves zebrafish", [""], 5) == "moves"
    assert wan.cut_prompt("\u5c0f\u718a\u732b", [""], 9) == "\u5c0f\u718a"


def test_each_prompt_of_a_batch_has_its_motion(wan: WanMotionPipeline) -> None:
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
        ({"motion_guidance_scale": 7.0}, "needs a motion_prompt"),
        ({"motion_prompt": LEFT, "prompt": None}, "prompt: none given"),
        ({"motion_prompt": [LEFT, UP]}, "motion_prompt: 2 given for 1 prompts"),
        ({"motion_prompt": [(0, LEFT), (17, UP)]}, "frame 17 is beyond the clip"),
        (
            {"motion_prompt": [(0, LEFT), (5, UP), (7, LEFT)]},
            "the segment at frame 5 is too short; this model makes frames 5 to 8 as one",
        ),
        (
            {"motion_prompt": LEFT, "guider": make_guidance(2.0, bypass_guidance_scale=1.0)},
            "bypass",
        ),
        (
            {"motion_prompt": [UP, " ".join([LEFT] * 4)], "prompt": [CONTENT, CONTENT]},
            "motion prompt 'moves .*has 16 tokens, and the model reads 14; shorten it",
        ),
    ],
)
def test_impossible_arguments(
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
def test_arguments_without_a_use_are_refused(ltx: LTXMotionPipeline, name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=f"^{name}: .*motion_prompt or a guider; "):
        latents(ltx, motion_prompt=LEFT, **{name: value})


@pytest.mark.parametrize("name", DIFFUSERS_MODELS)
def test_the_defaults_are_those_of_diffusers(name: str) -> None:
    plain = getattr(diffusers, name)
    known = {
        key: value.default for key, value in inspect.signature(plain.__call__).parameters.items()
    }
    own = DIFFUSERS_MODELS[name]
    assert (own.side, own.width, own.frames) == (
        known["height"],
        known["width"],
        known["num_frames"],
    )
    assert (own.steps, own.guidance) == (known["num_inference_steps"], known["guidance_scale"])


def test_both_transformers_of_wan_2_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are compiled, and have guidance scales of their own unless others are configured."""
    compiled: list[Any] = []
    monkeypatch.setattr("demo_t2v.core.compiler.compile_blocks", compiled.append)
    parts = wan_components() | {"transformer_2": wan_transformer(), "boundary_ratio": 0.875}
    pipeline = WanMotionPipeline(**parts)
    config = model_of(pipeline).complete(InferenceConfig(compile=True))
    prepare(pipeline, config)
    assert compiled == [parts["transformer"], parts["transformer_2"]]
    assert own_arguments(pipeline, config)["guidance_scale_2"] == 3.0
    config = config.model_copy(update={"guidance_scale": 6.0})
    assert "guidance_scale_2" not in own_arguments(pipeline, config)


def test_what_ltx_video_reads_besides_prompts(ltx: LTXMotionPipeline) -> None:
    arguments = own_arguments(ltx, model_of(ltx).complete(InferenceConfig(fps=8)))
    decoding = {"decode_timestep": 0.05, "decode_noise_scale": 0.025}
    assert arguments == {"fps": 8, "output_type": "np"} | decoding


@pytest.fixture(scope="module")
def folder(wan: WanMotionPipeline, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the model `wan`, which diffusers reads, too."""
    place = tmp_path_factory.mktemp("wan")
    wan.save_pretrained(place / "wan")
    assert type(DiffusionPipeline.from_pretrained(place / "wan")) is WanPipeline
    return place


def test_a_tokenizer_of_sentencepiece_alone(tmp_path: Path) -> None:
    """The repository of LTX-Video has no `tokenizer.json`."""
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
    index.write_text(index.read_text().replace("CLIPTokenizer", "T5Tokenizer"))
    pipeline = resolve(str(tmp_path)).load("cpu")
    ids = pipeline.tokenizer(LEFT).input_ids
    assert pipeline.tokenizer.decode(ids, skip_special_tokens=True) == LEFT


SMALL = ("--model", "wan", "--height", "16", "--width", "32", "--frames", "9", "--steps", "1")


def test_the_command_line_makes_its_videos(folder: Path) -> None:
    rows = ["id,prompt,motion", f'1,"{CONTENT}",0: rises; 5: falls', f'2,"{CONTENT}",']
    (folder / "list.csv").write_text("\n".join(rows))
    words = ("generate", "--prompts", "list.csv", *SMALL, "--max-memory", "8GB", "--json")
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    assert [video["id"] for video in json.loads(done.stdout)["videos"]] == ["1", "2"]
    lines = (folder / "outputs/manifest.jsonl").read_text().splitlines()
    assert json.loads(lines[0])["settings"]["fps"] == 16
    assert json.loads(in_process.run(folder, *words).stdout)["skipped"] == 2


def test_memory_without_the_factors_of_the_autoencoder(folder: Path) -> None:
    """The configuration of Wan 2.1's autoencoder does not have them."""
    networks = read_networks(folder / "wan")
    request = Request(batch=1, frames=81, height=480, width=832, predictions=2, item=2)
    factors = ("scale_factor_spatial", "scale_factor_temporal")
    config = {key: value for key, value in networks["vae"].config.items() if key not in factors}
    without = networks | {"vae": replace(networks["vae"], config=config)}
    assert activation_bytes(without, request, Plan(1)) == activation_bytes(
        networks, request, Plan(1)
    )


def test_offloading_keeps_the_videos(folder: Path) -> None:
    """On a pretended GPU, where the second video finds the transformer offloaded."""
    words = ("generate", CONTENT, "--motion", "0: rises", "--motion", "5: falls", *SMALL)
    words += ("--repeat", "2", "--batch-size", "1", "--format", "png", "--dtype", "float32")
    made = run(folder, *words, "--offload", "model", "--out", "gpu", command=ON_GPU)
    assert made.returncode == 0, made.stderr
    assert in_process.run(folder, *words, "--device", "cpu", "--out", "cpu").returncode == 0
    for video in (folder / "cpu").glob("*/"):
        right, found = (read_frames(folder / device / video.name) for device in ("cpu", "gpu"))
        assert np.abs(right.astype(int) - found).max() <= 1  # the devices round differently


@pytest.fixture
def hub(folder: Path, tmp_path: Path) -> Iterator[type[FolderHub]]:
    """A hub with the model in the repository `org/wan`."""
    shutil.copytree(folder / "wan", tmp_path / "hub/org/wan")
    handler = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        yield handler


def test_a_repository_of_the_hub(
    hub: type[FolderHub],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Large weights are announced; here that is all over 10 kB."""
    monkeypatch.setattr("demo_t2v.model_zoo.hub_download._LARGE", 10_000)
    words = ("generate", CONTENT, "--motion-prompt", LEFT, *SMALL, "--model", "org/wan", "--json")
    done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)["videos"]) == 1
    assert "org/wan: 0.0 GB of weights to download, 0.0 GB to hold in memory" in caplog.messages
    names = [name for name, _ in hub.sent]
    weights = [name for name in names if name.endswith(".safetensors")]
    parts = {name.partition("/")[0] for name in weights}
    assert parts == {"text_encoder", "transformer", "vae"}
    assert len(weights) == 2 * len(parts)  # their headers first
    assert len(names) == len(set(names)) + len(parts)


def test_python_code_loads_a_repository(hub: type[FolderHub], tmp_path: Path) -> None:
    assert WanMotionPipeline.from_pretrained("org/wan").transformer.num_parameters()
    assert hub.sent
    with refuse() as address, hub_at(address, tmp_path):
        assert WanMotionPipeline.from_pretrained("org/wan").transformer.num_parameters()


@pytest.mark.usefixtures("hub")
def test_the_rest_of_a_download_needs_room_for_itself_only(monkeypatch: pytest.MonkeyPatch) -> None:
    weights = resolve("org/wan").folder / "vae/diffusion_pytorch_model.safetensors"
    size = weights.stat().st_size
    weights.resolve().unlink()
    weights.unlink()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size))
    assert resolve("org/wan").folder == weights.parents[1]
    assert weights.stat().st_size == size


@pytest.mark.parametrize(
    ("disk", "memory", "dtype", "line"),
    [
        (30, 16, "float32", "its weights need 20.0 GB of memory in float32, and there are 16.0 GB"),
        (30, 8, "bfloat16", "its weights need 10.0 GB of memory in bfloat16, and there are 8.0 GB"),
        (15, 64, "float32", "its weights need 20.0 GB of disk space in "),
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
    monkeypatch.setattr(
        "demo_t2v.model_zoo.hub_download.name_and_memory",
        lambda device: (device, memory * 10**9 if device == "cpu" else 0),
    )
    words = ("generate", CONTENT, "--model", "org/wan", "--device", "cpu", "--dtype", dtype)
    done = in_process.run(tmp_path, *words)
    assert_one_line(done, 2, f"org/wan: {line}")
    assert [file.name for file in tmp_path.rglob("snapshots/*/*")] == ["model_index.json"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--motion-guidance", "7"], "need a motion prompt with wan; use guidance_scale"),
        (["--frames", "10"], "num_frames 10: must be a multiple of 4 plus 1, such as 9 or 13"),
        (["--height", "40"], "height 40: must be a multiple of 16, such as 32 or 48"),
        (["--speed", "2x"], "speed: wan has none, a DEMO model has"),
        (["--motion", "0: a", "--motion", "5: b", "--motion", "6: c"], "frames 5 to 8 as one"),
        (["--max-memory", "10MB"], "the least for this model is"),
        (["--motion-prompt", "rises " * 600], "motion prompt 'rises rises "),
    ],
)
def test_what_the_model_cannot_do(folder: Path, words: list[str], message: str) -> None:
    done = in_process.run(folder, "generate", CONTENT, *SMALL, "--out", "new", *words)
    assert_one_line(done, 2, message)
    assert not (folder / "new").exists()


@pytest.mark.parametrize("command", [["explain", "a car"], ["evaluate", "sensitivity"]])
def test_commands_that_need_a_demo_model(folder: Path, command: list[str]) -> None:
    done = in_process.run(folder, *command, "--model", "wan")
    assert_one_line(done, 2, "wan: holds a WanPipeline; a DEMO model is needed here")


def test_the_page_makes_its_videos(folder: Path, tmp_path: Path) -> None:
    session = open_session(InferenceConfig(model=str(folder / "wan"), device="cpu"), tmp_path)
    limits = session.limits
    assert {"compare", "attention"}.isdisjoint(limits.tabs)
    assert [limits.fields[name].start for name in ("fps", "width")] == [16, 832]
    assert limits.fields["num_frames"].step == 4
    values = limits.values(num_inference_steps=1, num_frames=9, width=32, height=32)
    with pytest.raises(RequestError, match="frames 5 to 8 as one"):
        limits.read_form("decompose", CONTENT, "0: a; 5: b; 6: c", *values)
    request = limits.read_form("decompose", CONTENT, "0: rises; 5: falls", *values)
    *_, result = session.generate(request)
    assert isinstance(result, GenerationResult)
    assert len(read_frames(result.videos[0].mp4)) == 9
