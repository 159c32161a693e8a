"""Every generation option and prompt file column changes the video, or the model refuses it.

Videos are compared before they are rounded to 8 bits, which would hide small effects.
"""

import re
import shlex
from collections import defaultdict
from dataclasses import dataclass
from functools import cache
from itertools import count
from unittest.mock import patch

import numpy as np
import pytest
from diffusers import AutoencoderKLWan, LTXPipeline, WanPipeline
from PIL import Image
from safetensors.torch import save_file

from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.config.inference import get_flag, select_options
from demo_t2v.data.tables.columns import PROMPT_COLUMNS
from demo_t2v.diffusion.guidance import ContentMotionGuidance, GuidanceScale
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.inference import batch_calls
from demo_t2v.inference.jobs import derive_video_seed
from helpers import in_process
from helpers.community_files import original_weights, save_lora
from helpers.pipelines import load_saved, seeded
from helpers.program import assert_one_line
from helpers.run_files import list_warnings
from helpers.sensitive_model import (
    SPEEDS,
    save_random_lora,
    save_random_token,
    save_sensitive_model,
)
from helpers.tiny_ltx2 import ltx2_components, save_ltx2
from helpers.tiny_video_models import ltx_components, wan_components, wan_transformer

SIZES = {
    "demo": "--height 16 --width 16 --frames 4",
    "wan": "--height 16 --width 16 --frames 5",
    "ltx": "--height 32 --width 32 --frames 9",
    "ltx2": "--height 64 --width 64 --frames 9",
}
FAMILIES = tuple(SIZES)
WAN_FIRST = ("wan", "demo", "ltx", "ltx2")
DEMO = ("demo",)
WAN = ("wan",)
TRANSFORMERS = ("wan", "ltx", "ltx2")
WITH_GUIDER = ("demo", "wan", "ltx")
PROMPT = "'a car falls'"
TIMELINE = "--motion '0: a car falls' --motion '{}: a fish grows'"
LONG = "--frames 17"  # three latent frames of LTX
SCALES = "--motion-prompt 'a fish grows' --motion-guidance 7"


@dataclass(frozen=True)
class Case:
    """Arguments that change the video. Files are in the folder of each model family."""

    change: str
    families: tuple[str, ...] = FAMILIES
    """The families that support the option. `make test` runs the first. All others refuse it."""
    given: str = ""
    """The arguments of both runs."""
    baseline: str = ""
    """The arguments that `change` replaces."""
    refusal: str = ""
    """A pattern for the error message, if some family does not use the standard message."""


CASES = {
    "image": Case("--image red.png", ("ltx", "ltx2"), refusal="input image"),
    "lora": Case("--lora lora"),
    "lora_strength": Case("--lora-strength 0", given="--lora lora"),
    "motion_word": Case(
        "--motion-token hop-1.safetensors",
        DEMO,
        given="--motion-prompt <hop>",
        baseline="--motion-token hop-0.safetensors",
    ),
    "seed": Case("--seed 1"),
    "preset": Case("--preset best", DEMO, baseline="--preset balanced"),
    "scheduler": Case("--scheduler euler", ("demo", "wan")),
    "flow_shift": Case("--flow-shift 2", WAN),
    "num_inference_steps": Case("--steps 3"),
    "guidance_scale": Case("--guidance 0"),
    "content_guidance_scale": Case("--content-guidance 0", WITH_GUIDER, SCALES),
    "motion_guidance_scale": Case(
        "--motion-guidance 0", WITH_GUIDER, "--motion-prompt 'a fish grows'"
    ),
    "bypass_guidance_scale": Case("--bypass-guidance 2", DEMO),
    "guidance_order": Case("--guidance-order motion", WITH_GUIDER, SCALES),
    "guidance_interval": Case("--guidance-interval 0-0.3", WITH_GUIDER),
    "content_guidance_interval": Case("--content-guidance-interval 0-0.3", WITH_GUIDER, SCALES),
    "motion_guidance_interval": Case("--motion-guidance-interval 0-0.3", WITH_GUIDER, SCALES),
    "bypass_guidance_interval": Case(
        "--bypass-guidance-interval 0-0.3",
        DEMO,
        "--bypass-guidance 2",
        refusal="does not support `bypass_guidance_scale`",
    ),
    "negative_prompt": Case("--negative snow"),
    "motion_prompt": Case("--motion-prompt 'a fish grows'"),
    "motion": Case(TIMELINE.format(9), WAN_FIRST, LONG, baseline=TIMELINE.format(1)),
    "motion_crossfade": Case(
        "--motion-crossfade 8", WAN_FIRST, f"{LONG} {TIMELINE.format(9)} --guidance 30"
    ),
    "motion_strength": Case("--motion-strength 0", DEMO),
    "speed": Case("--speed 1.5x", DEMO),
    "num_frames": Case(LONG, WAN_FIRST),
    "window_frames": Case("--window-frames 2", DEMO),
    "window_stride": Case("--window-stride 2", DEMO, "--window-frames 2"),
    "height": Case("--height 96"),
    "width": Case("--width 96"),
    "fps": Case("--fps 9", WAN_FIRST, f"{LONG} {TIMELINE.format('1s')}", baseline="--fps 2"),
    "cache": Case("--cache deep", DEMO),
    "cache_interval": Case(
        "--cache-interval 1", DEMO, "--cache deep", refusal="does not support `cache`"
    ),
    "dtype": Case("--dtype bfloat16"),
    "transformer": Case("--transformer other.safetensors", TRANSFORMERS),
    "transformer_2": Case(
        "--transformer-2 other.safetensors", WAN, refusal="`transformer_2`|single transformer"
    ),
    "lora_expert": Case(
        "--lora-expert low", WAN, "--lora lora", refusal="`lora_expert`|single transformer"
    ),
    "timestep_spacing": Case("--timestep-spacing linspace", WAN, "--scheduler euler"),
    "vae_tiling": Case("--vae-tiling", ("ltx", "wan", "ltx2"), "--width {two_tiles}"),
    "fp8": Case("--fp8", TRANSFORMERS),
}
REASONS = {
    "model": "Every case selects its model family with this option.",
    "format": "Changes only the encoding. See `test_options_and_overrides` in `test_cli.py`.",
}
NOT_IN_SETTINGS = {
    *("infer_dataset.csv_path", "infer_dataset.repeat_times", "out"),
    *("batch_size", "decode_chunk_size", "device", "offload", "max_memory", "compile"),
    *("fused_kernels", "cuda_graphs", "engine", "workers", "deepspeed_config"),
}
"""Options that only select which videos are generated, and where and how they are computed."""
COLUMN_CASES = {
    "prompt": ("demo", "a pear", "'a pear'"),
    "id": ("demo", "0", None),
    "motion": ("demo", "a fish grows", f"{PROMPT} --motion-prompt 'a fish grows'"),
    "seed": ("demo", "0", f"{PROMPT} --seed 0"),
    "negative_prompt": ("demo", "snow", f"{PROMPT} --negative snow"),
    "image": ("ltx", "red.png", f"{PROMPT} --image red.png"),
}
"""For each column: a model family, a cell, and the arguments that give the same video."""


def save_family(folder, family):
    """Save a model, and the files that the cases name."""
    Image.new("RGB", (64, 64), "red").save(folder / "red.png")
    Image.new("RGB", (64, 64), "blue").save(folder / "blue.png")
    for seed in (0, 1):
        save_random_token(folder / f"hop-{seed}.safetensors", seed)
    if family == "demo":
        save_sensitive_model(folder / "model")
        save_random_lora(folder / "lora")
        return
    if family == "wan":
        components = wan_components()
        # A narrower VAE normalizes a single channel, which keeps only its sign.
        components["vae"] = AutoencoderKLWan.from_config(components["vae"].config, base_dim=8)
        experts = {"transformer": wan_transformer(), "transformer_2": wan_transformer()}
        for transformer in experts.values():
            # Otherwise, the 500 padding tokens would outweigh the prompt.
            transformer.condition_embedder.text_embedder.linear_1.weight.detach().mul_(100)
        pipeline = WanPipeline(**components | experts, boundary_ratio=0.875)
        pipeline.save_pretrained(folder / "model")
    elif family == "ltx":
        components = ltx_components()
        LTXPipeline(**components).save_pretrained(folder / "model")
        transformer = components["transformer"]
    else:
        save_ltx2(folder / "model")
        transformer = ltx2_components()["transformer"]
    save_lora(folder / "lora/pytorch_lora_weights.safetensors", transformer)
    weights = {key: 2 * weight for key, weight in original_weights(transformer).items()}
    save_file(weights, folder / "other.safetensors")


@pytest.fixture(scope="module")
def get_folder(tmp_path_factory):
    @cache
    def get_folder(family):
        folder = tmp_path_factory.mktemp(family)
        save_family(folder, family)
        return folder

    return get_folder


def run_and_record(folder, *words):
    """Run a command, and return the float frames (N, H, W, 3) of all of its videos."""
    with patch.object(batch_calls, "to_uint8", wraps=batch_calls.to_uint8) as to_uint8:
        done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return np.stack([call.args[0] for call in to_uint8.call_args_list])


@pytest.fixture(scope="module")
def generate(get_folder):
    """A function that runs `demo-t2v generate` once for each list of arguments.

    As in interactive mode, the model stays loaded until a `load_time` option changes.
    """
    numbers = count()
    loaded = defaultdict(dict)

    @cache
    def run(family, *words):
        steps = "" if "--preset" in words else "--steps 2"
        common = f"--model model {SIZES[family]} {steps} --guidance 3 --out {next(numbers)}"
        with in_process.reuse_model(loaded[family]):
            return run_and_record(get_folder(family), "generate", *common.split(), *words)

    return lambda family, *arguments: run(family, *shlex.split(" ".join(arguments)))


def differ(first, second):
    """Return True if two videos differ by more than rounding error."""
    return first.shape != second.shape or np.abs(first - second).max() > 1e-4


def test_every_option_has_a_case_or_a_reason():
    options = set(select_options(lambda option: option.shapes_video or option.indirect))
    unmarked = set(select_options(lambda _: True)) - options
    assert unmarked == NOT_IN_SETTINGS, (
        f"Declare each of {sorted(unmarked ^ NOT_IN_SETTINGS)} with `shapes_video=True` if it can "
        "change a video. Otherwise, list it in NOT_IN_SETTINGS."
    )
    missing = sorted(options - {*CASES, *REASONS})
    assert not missing, (
        f"Add {missing} to CASES, with arguments that change the video and the model families that "
        "support them, or explain in REASONS why the frames cannot change."
    )
    stale = sorted({*CASES, *REASONS} - options)
    assert not stale, f"Declare {stale} with `shapes_video=True`, or remove them from this file."
    for key, case in CASES.items():
        flags = {word for word in case.change.split() if word.startswith("--")}
        assert flags == {get_flag(key)}, f"The case of `{key}` must change only {get_flag(key)}."


def test_every_column_has_a_case():
    missing = sorted({names[0] for names in PROMPT_COLUMNS} - set(COLUMN_CASES))
    assert not missing, f"Add {missing} to COLUMN_CASES, with a cell that changes the video."


def list_supported():
    """Yield the options that reload the model first, so that all others share one model."""
    load_time = select_options(lambda option: option.load_time)
    for key in sorted(CASES, key=lambda key: key not in load_time):
        for index, family in enumerate(CASES[key].families):
            yield pytest.param(key, family, marks=[pytest.mark.slow] if index else [])


@pytest.mark.parametrize(("key", "family"), list(list_supported()))
def test_option_changes_the_video(generate, key, family):
    case = CASES[key]
    given = case.given.format(two_tiles=272 if family == "wan" else 576)
    before = generate(family, PROMPT, given, case.baseline)
    after = generate(family, PROMPT, given, case.change)
    assert differ(before, after), f"{case.change} has no effect."


@pytest.mark.parametrize("family", [*WITH_GUIDER, pytest.param("ltx2", marks=pytest.mark.slow)])
def test_the_same_options_give_the_same_video(generate, family):
    assert np.array_equal(generate(family, PROMPT), generate(family, PROMPT, "--seed 0"))


@pytest.mark.parametrize(
    ("key", "family"),
    [
        (key, family)
        for key, case in CASES.items()
        for family in FAMILIES
        if family not in case.families and key != "motion_strength"
    ],
)
def test_other_families_refuse_the_option(get_folder, key, family):
    case = CASES[key]
    given = case.given if case.refusal else ""
    line = f"generate {PROMPT} --model model {SIZES[family]} {given} {case.change}"
    done = in_process.run(get_folder(family), *shlex.split(line))
    assert_one_line(done, 2)
    assert re.search(case.refusal or f"does not support `{key}`", done.stderr)


@pytest.mark.parametrize("family", ["wan", "ltx", pytest.param("ltx2", marks=pytest.mark.slow)])
def test_other_families_warn_about_the_motion_strength(generate, family, caplog):
    assert np.array_equal(generate(family, PROMPT, "--motion-strength 0"), generate(family, PROMPT))
    assert any("`motion_strength`" in line for line in list_warnings(caplog))


def test_ltx_is_conditioned_on_the_frame_rate(generate):
    assert differ(generate("ltx", PROMPT, "--fps 2"), generate("ltx", PROMPT))


def test_speed_units_use_the_shorter_side_and_the_frame_rate(generate):
    """In the model's calibration, 1.5x is 0.03 frame sizes per frame."""
    given = f"{PROMPT} --width 24 --fps 5 --steps 1"
    expected = generate("demo", given, "--speed 1.5x")
    for speed in ("0.48px", "0.15sides/s"):
        assert not differ(generate("demo", given, f"--speed {speed}"), expected)
    assert differ(generate("demo", given, "--speed 1.4x"), expected)


@pytest.mark.parametrize("column", COLUMN_CASES)
def test_column_overrides_the_option(generate, get_folder, column):
    family, cell, equivalent = COLUMN_CASES[column]
    row = {"prompt": "a car falls", column: cell}
    (get_folder(family) / f"{column}.csv").write_text(f"{','.join(row)}\n{','.join(row.values())}")
    given = "--seed 5 --negative 'a fish' --motion-prompt 'a car moves'"
    overridden = "--image blue.png" if column == "image" else ""
    video = generate(family, given, overridden, f"--prompts {column}.csv")
    if column != "seed":
        given += f" --seed {derive_video_seed(5, row.get('id', '1'), 0) if equivalent else 5}"
    assert differ(video, generate(family, given, overridden, PROMPT))
    if equivalent:
        assert np.array_equal(video, generate(family, given, equivalent))


@pytest.mark.parametrize("family", ["demo", "wan"])
def test_rows_of_one_batch_keep_their_own_cells(generate, get_folder, family):
    (get_folder(family) / "rows.csv").write_text(
        "id,prompt,motion,seed,negative\n2,a pear,a fish grows,7,snow\n1,a car falls,,,"
    )
    first, second = np.split(generate(family, "--prompts rows.csv"), 2)
    alone, _ = np.split(generate(family, "--prompts rows.csv --batch-size 1"), 2)
    assert not differ(first, alone)
    assert not differ(second, generate(family, PROMPT, f"--seed {derive_video_seed(0, '1', 0)}"))


@pytest.fixture(scope="module")
def combined(get_folder):
    """Options with distinct values, and the frames of the corresponding pipeline call."""
    options = """
        --model model --lora lora --lora-strength 0.7 --seed 11 --scheduler euler --steps 3
        --frames 5 --height 16 --width 24 --window-frames 3 --window-stride 2 --negative snow
        --motion '0: a fish grows; 0.5s: a car moves' --fps 6 --motion-crossfade 2
        --motion-strength 1.3 --content-guidance 2.5 --content-guidance-interval 0.6-1
        --motion-guidance 4 --motion-guidance-interval 0.2-1 --guidance-order motion
        --bypass-guidance 0.6 --bypass-guidance-interval 0-0.6 --speed 1.5x
    """
    pipeline = load_saved(get_folder("demo") / "model")
    pipeline.load_lora_weights(get_folder("demo") / "lora", "style")
    pipeline.set_adapters(["style"], [0.7])
    pipeline.scheduler = make_scheduler("euler", pipeline.scheduler.config)
    guider = ContentMotionGuidance(
        content=GuidanceScale(2.5, (0.6, 1.0)),
        motion=GuidanceScale(4.0, (0.2, 1.0)),
        bypass=GuidanceScale(0.6, (0.0, 0.6)),
        first="motion",
    )
    timeline = Timeline((0, 3), ("a fish grows", "a car moves"))
    output = pipeline(
        "a car falls",
        motion_prompt=SPEEDS.words.apply_speed(timeline, 0.5),
        motion_crossfade=2,
        motion_strength=1.3,
        negative_prompt="snow",
        num_inference_steps=3,
        num_frames=5,
        height=16,
        width=24,
        window_frames=3,
        window_stride=2,
        guider=guider,
        generator=seeded(derive_video_seed(11, "1", 0)),
    )
    return options, output.frames[0]


@pytest.mark.parametrize("command", ["generate", "grid --content", "explain"])
def test_combined_options_match_the_pipeline(get_folder, combined, command):
    options, expected = combined
    if "grid" not in command:  # only a grid derives its seeds
        options += f" --seed {derive_video_seed(11, '1', 0)}"
    frames = run_and_record(get_folder("demo"), *shlex.split(f"{command} {PROMPT} {options}"))
    assert not differ(frames[: len(expected)], expected)
