"""Tests for the web UI's form validation and for the commands that reproduce its requests."""

import shlex
import subprocess
from dataclasses import replace

import pytest

from demo_t2v.conditioning.speed import SpeedAdverbs, SpeedCalibration
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import PRESETS, get_inference_options
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import escape_control_characters
from demo_t2v.core.shell import split_command
from demo_t2v.inference.grid import PromptGrid
from demo_t2v.inference.jobs import make_prompt_jobs
from demo_t2v.inference.workload import Workload
from demo_t2v.web.examples import (
    EXAMPLES,
    TINY_EXAMPLES,
    TOY_EXAMPLES,
    get_example_prompts,
    get_example_videos,
    sample_prompt,
)
from demo_t2v.web.fields import NumberField, RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.request import BASIC_FIELDS, TABS, GenerationRequest
from demo_t2v.web.timeline_editor import apply_suggestion, render_timeline_check
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.systems import IS_WINDOWS, needs_bash


@pytest.fixture(scope="module")
def limits(tiny_pipeline):
    return FormSpec.from_pipeline(tiny_pipeline, InferenceConfig())


OPTIONS = dict(zip(BASIC_FIELDS, (7, 2, 3, 4, 32, 32, 8, 2.5), strict=True))
REQUEST = GenerationRequest("generate", "a car falls", "", OPTIONS)


def resubmit(limits, request):
    """Read the form again after History has loaded `request` into it."""
    form = request.form
    return limits.read_form(request.tab, form.prompt, form.motion_prompt, *form.fields.values())


def test_limits_follow_from_the_model(limits):
    assert limits.fields["num_frames"] == NumberField(2, 8, 4)
    assert limits.fields["width"] == NumberField(32, 64, 32, 16)
    starts = [limits.fields[name].start for name in ("num_inference_steps", "guidance_scale")]
    assert starts == [3, 3.0]


def test_a_form_becomes_a_request(limits):
    form = limits.get_initial_values(
        seed=7.0, repeat_times=2, motion_strength=0.5, motion_crossfade=0
    )
    request = limits.read_form("decompose", "  a car <3\nfalls > 2 ", "spins", *form)
    assert (request.prompt, request.motion_prompt) == ("a car <3 falls > 2", "spins")
    assert request.changed_motion_controls == {
        "motion_strength": 0.5
    }  # controls at their initial value are omitted
    assert request.motion_strengths == [0.5]
    assert (request.seed, request.options["repeat_times"]) == (7, 1)
    assert isinstance(request.seed, int)
    assert resubmit(limits, request) == request
    plain = limits.read_form("generate", "a car falls", "spins", *form)
    assert (plain.motion_prompt, plain.changed_motion_controls, plain.options["repeat_times"]) == (
        "",
        {},
        2,
    )
    assert limits.read_form("compare", "a car", "", *form).motion_strengths == [0.0, 1.0]


@pytest.mark.parametrize("tab", TABS)
def test_every_tab_uses_or_reports_each_changed_control(limits, tab):
    def read(motion="falls" * (tab == "grid"), **changes):
        return limits.read_form(tab, "a car", motion, *limits.get_initial_values(seed=1, **changes))

    plain = read()
    assert plain.notes == read(guidance_scale=5.0).notes == ()
    requests = {"motion_prompt": read("grows")}
    for name, field in limits.fields.items():
        if isinstance(field, NumberField) and name not in ("seed", *limits.hidden):
            requests[name] = read(**{name: field.high})
    for name, request in requests.items():
        assert (request == plain) == bool(request.notes), name


@pytest.mark.parametrize(
    ("name", "note", "tabs"),
    [
        ("motion_strength", "Motion strength", {"decompose", "attention"}),
        ("motion_crossfade", "Motion crossfade", {"decompose", "attention"}),
        ("repeat_times", "number of videos", {"generate"}),
    ],
)
@pytest.mark.parametrize("tab", TABS)
def test_an_invalid_field_blocks_only_the_tabs_that_use_it(limits, tab, name, note, tabs):
    form = (tab, "a car", "falls", *limits.get_initial_values(**{name: 99}))
    if tab in tabs:
        where = "in the Motion control tab " * (tab == "attention")
        with pytest.raises(RequestError, match=f"{where}must be"):
            limits.read_form(*form)
    else:
        assert note in " ".join(limits.read_form(*form).notes)


@pytest.mark.parametrize(
    ("changes", "note"), [({"motion_strength": 0}, "no maps"), ({"cache": "deep"}, "no step cache")]
)
def test_attention_tab_explains_its_limits(limits, changes, note):
    request = limits.read_form("attention", "a car", "", *limits.get_initial_values(**changes))
    assert note in request.notes[0]
    assert "--cache" not in request.format_command(InferenceConfig()).splitlines()[-1]


def test_empty_seed_is_randomized_per_request(limits, tiny_pipeline):
    for empty in ({}, {"seed": None}, {"seed": -1}):  # -1 is a common convention
        values = limits.get_initial_values(**empty)
        seeds = {limits.read_form("generate", "a car", "", *values).seed for _ in range(3)}
        assert len(seeds) == 3
        assert all(0 <= seed < 2**32 for seed in seeds)
    given = FormSpec.from_pipeline(tiny_pipeline, InferenceConfig(seed=0))
    assert given.read_form("generate", "a car", "", *given.get_initial_values()).seed == 0


def test_unchanged_motion_controls_keep_the_config_defaults(limits):
    assert set(limits.motion_control_names) <= set(get_inference_options())
    base = InferenceConfig()
    untouched = limits.read_form(
        "decompose", "a car", "", *limits.get_initial_values(guidance_scale=5.0)
    )
    config = untouched.to_config(base, 1.0)
    assert {name: getattr(config, name) for name in limits.motion_control_names} == {
        name: getattr(base, name) for name in limits.motion_control_names
    }
    moved = limits.read_form(
        "decompose", "a car", "", *limits.get_initial_values(content_guidance_scale=0.5)
    )
    assert moved.to_config(base, 1.0).content_guidance_scale == 0.5
    assert "--content-guidance 0.5" in moved.format_command(base)
    # A typed value still applies if it equals the default of the guidance scale.
    start = limits.fields["guidance_scale"].start
    values = limits.get_initial_values(guidance_scale=5.0, content_guidance_scale=start)
    kept = limits.read_form("decompose", "a car", "", *values)
    assert kept.to_config(base, 1.0).guidance_kwargs["content_guidance_scale"] == start
    assert resubmit(limits, kept) == kept


def test_speed_range_matches_the_calibration(tiny_pipeline, monkeypatch):
    assert (
        "speed" not in FormSpec.from_pipeline(tiny_pipeline, InferenceConfig()).motion_control_names
    )
    words = SpeedAdverbs("slowly", "quickly", ())
    factors = (0.68, 1.0, 1.42)
    calibration = SpeedCalibration(words, (-1.0, 0.0, 1.0), (0.01, 0.02, 0.03), factors)
    monkeypatch.setattr(tiny_pipeline, "speed_calibration", calibration)
    limits = FormSpec.from_pipeline(tiny_pipeline, InferenceConfig())
    assert "0.7 to 1.4" in limits.fields["speed"].expected
    request = limits.read_form("decompose", "a car", "", *limits.get_initial_values(speed=1.2))
    assert request.to_config(InferenceConfig(), 1.0).speed == "1.2x"
    assert shlex.split(request.format_command(InferenceConfig()))[-1] == "--speed=1.2x"


@pytest.mark.parametrize(
    ("form", "named"),
    [
        ({"prompt": " \n "}, ["Enter a prompt"]),
        ({"prompt": None}, ["Enter a prompt"]),
        ({"prompt": "x" * 1801}, ["The prompt", "1800"]),
        ({"prompt": "a car <IMG src=x>"}, ["The prompt", "HTML"]),
        ({"prompt": "a car <hop>"}, ["The prompt", "HTML"]),  # a loaded motion token
        ({"prompt": "a \x00 car"}, ["The prompt", "unprintable"]),
        ({"prompt": "a \ud800 car"}, ["The prompt", "unprintable"]),
        ({"num_inference_steps": 0}, ["Steps", "1 to 100", "'0'"]),
        ({"num_inference_steps": 2.5}, ["Steps", "integer", "2.5"]),
        ({"num_frames": 9}, ["Frames", "2 to 8", "'9'"]),
        ({"width": 40}, ["Width", "multiple of 16"]),
        ({"seed": -2}, ["Seed", f"0 to {2**53 - 1}", "'-2'"]),
        ({"seed": "1; rm"}, ["Seed", "integer"]),
        ({"motion": "", "motion_strength": float("nan")}, ["Motion strength", "0 to 3"]),
        ({"cache_interval": 0}, ["Step cache interval", "1 to 8"]),
        ({"scheduler": "flow"}, ["Scheduler", "default, dpm++, ddim"]),
        ({"cache": ["deep"]}, ["Step cache", "none, deep, forecast"]),
        ({"guidance_interval": "x"}, ["Guidance interval must be a range", "0.3-1", "'x'"]),
        ({"guidance_interval": "1-0.3"}, ["Guidance interval", "lower"]),
        ({"guidance_interval": "0-nan"}, ["Guidance interval"]),
        ({"guidance_interval": "0-2\n"}, ["Guidance interval"]),
        ({"motion": "x" * 1801}, ["motion prompt", "1800"]),
        ({"motion": "<hop> <b>spins"}, ["motion prompt", "HTML"]),
        ({"motion": "1: rises; 2: falls"}, ["timeline", "frame 0", "frame 1"]),
        ({"motion": "0: rises; 4: falls"}, ["timeline", "frame 4", "3"]),
        ({"motion": "0: rises; 3: falls", "motion_crossfade": 2}, ["frame 3", "cross-fade"]),
        ({"prompt": "", "motions": "falls"}, ["content prompts", "1 to 3", "0"]),
        ({"prompt": "a\nb\nc\nd", "motions": "falls"}, ["content prompts", "1 to 3", "4"]),
        ({"prompt": "a\n" + "x" * 1801, "motions": "falls"}, ["content prompt 2", "1800"]),
        ({"prompt": "a car <hop>", "motions": "falls"}, ["content prompt 1", "HTML"]),
        ({"motions": None}, ["motion prompts", "1 to 3", "0"]),
        ({"motions": " \n "}, ["motion prompts", "1 to 3", "0"]),
        ({"motions": "falls\n" + "x" * 1801}, ["motion prompt 2", "1800"]),
        ({"motions": "falls\n<b>spins"}, ["motion prompt 2", "HTML"]),
        ({"motions": "falls\n0: falls; 4: rises"}, ["Motion prompt 2", "frame 4"]),
        ({"motions": "falls:x + rises:1"}, ["Motion prompt 1", "blend"]),
    ],
)
def test_invalid_forms_are_rejected(limits, form, named):
    """`motion` is the motion prompt of the Motion control tab. `motions` is for the Grid tab."""
    tab = "grid" if "motions" in form else "decompose" if "motion" in form else "generate"
    texts = form.get("prompt", "a car"), form.get("motion", form.get("motions", ""))
    values = dict(zip(limits.fields, limits.get_initial_values(), strict=True))
    values |= {name: value for name, value in form.items() if name in values}
    with pytest.raises(RequestError) as error:
        limits.read_form(tab, *texts, *values.values(), motion_words=("hop",))
    assert [part for part in named if part not in str(error.value)] == []
    assert "\n" not in str(error.value)


def test_advanced_settings_apply_to_all_tabs(limits):
    settings = {
        "scheduler": "ddim",
        "guidance_interval": (0.25, 1.0),
        "cache": "deep",
        "cache_interval": 3,
    }
    values = limits.get_initial_values(**settings)
    base = InferenceConfig(scheduler="heun", cache="forecast")
    for tab in ("generate", "compare", "decompose", "grid"):
        request = limits.read_form(tab, "a car", "it falls" if tab == "grid" else "", *values)
        assert request.options.items() >= settings.items()
        config = request.to_config(base, 1.0)
        assert {key: getattr(config, key) for key in settings} == settings
        assert resubmit(limits, request) == request
        for line in request.format_command(base).splitlines():
            words = "--scheduler=ddim --guidance-interval=0.25-1 --cache=deep --cache-interval 3"
            assert words in line


def test_server_options_set_the_initial_values(tiny_pipeline):
    base = InferenceConfig(scheduler="ddim", cache="deep", cache_interval=12)
    limits = FormSpec.from_pipeline(tiny_pipeline, base)
    shown = dict(zip(limits.fields, limits.get_initial_values(), strict=True))
    assert (shown["scheduler"], shown["cache"], shown["cache_interval"]) == ("ddim", "deep", "")
    unchanged = limits.read_form("generate", "a car", "", *limits.get_initial_values())
    assert set(unchanged.options) == set(BASIC_FIELDS)
    assert "--scheduler=ddim --cache=deep --cache-interval 12" in unchanged.format_command(base)
    values = limits.get_initial_values(scheduler=None, cache=None)
    without = limits.read_form("generate", "a car", "", *values)
    assert without.to_config(base, 1.0).scheduler is None
    assert without.to_config(base, 1.0).cache is None
    assert "--scheduler" not in without.format_command(base)
    assert "--cache=" not in without.format_command(base)


@pytest.mark.parametrize("preset", PRESETS)
def test_presets_match_the_cli(limits, tiny_folder, preset):
    request = limits.read_form("generate", "a car", "", *limits.get_initial_values(preset=preset))
    model = resolve(str(tiny_folder))
    expected = model.resolve_config(InferenceConfig(preset=preset))
    assert model.resolve_config(request.to_config(InferenceConfig(), 1.0)) == expected.model_copy(
        update={"seed": request.seed}
    )


def test_a_typed_value_overrides_the_preset(limits):
    steps = limits.fields["num_inference_steps"].start
    values = limits.get_initial_values(preset="best", num_inference_steps=steps)
    assert limits.read_form("generate", "a", "", *values).options["num_inference_steps"] == steps


def test_a_model_without_guidance_has_no_presets(tiny_pipeline, monkeypatch):
    config = tiny_pipeline.config
    without = type(config)({**config, "guidance_scale": 1.0})
    monkeypatch.setattr(tiny_pipeline, "_internal_dict", without)
    assert FormSpec.from_pipeline(tiny_pipeline, InferenceConfig()).presets == {}


def test_loaded_motion_tokens_are_not_rejected_as_tags(limits):
    words = {"motion_words": ("hop", "b")}
    request = limits.read_form(
        "decompose", "a car", "it <hop>", *limits.get_initial_values(), **words
    )
    assert request.motion_prompt == "it <hop>"
    base = InferenceConfig(motion_word=("hop.safetensors",))
    assert "--motion-prompt=it <hop>" in split_command(request.format_command(base))
    assert request.format_command(base).endswith("--motion-token=hop.safetensors")


def test_ignored_start_frame_triggers_a_warning(limits):
    request = limits.read_form("decompose", "a car", "[1: falls]", *limits.get_initial_values())
    (note,) = request.notes
    assert all(part in note for part in ("'falls'", "frame 1", "frame 0"))


def test_grid_reads_one_prompt_per_line(limits):
    texts = (" a frog\n\n-a = b  car \n", "0: rises; 0.25s: falls\r\nrises:0.5 + falls:0.5")
    form = limits.get_initial_values(seed=7, repeat_times=2, motion_strength=0.5)
    request = limits.read_form("grid", *texts, *form)
    assert request.grid == PromptGrid(
        [("1", "a frog"), ("2", "-a = b car")],
        [("1", "0: rises; 0.25s: falls"), ("2", "rises:0.5 + falls:0.5")],
    )
    assert (request.options["repeat_times"], request.changed_motion_controls) == (1, {})
    assert resubmit(limits, request) == request
    assert "--content= -a = b car" in shlex.split(request.format_command(InferenceConfig()))


def test_command_includes_the_model_and_non_default_options():
    """The session tests also run the commands of every tab."""
    line = REQUEST.format_command(InferenceConfig())
    quote = '"' if IS_WINDOWS else "'"
    assert line == (
        f"demo-t2v generate {quote}a car falls{quote} --model=sprites --seed 7 --repeat 2 "
        "--steps 3 --frames 4 --width 32 --height 32 --fps 8 --guidance 2.5"
    )
    base = InferenceConfig(model="a b", lora="x.safetensors", dtype="bfloat16")
    line = line.replace("--model=sprites", f"{quote}--model=a b{quote}")
    assert REQUEST.format_command(base) == f"{line} --lora=x.safetensors --dtype=bfloat16"


def test_command_includes_the_uploaded_image_name():
    """The command uses the uploaded file's name, not its path on the server."""
    request = replace(REQUEST, options=OPTIONS | {"image": "/tmp/gradio/4f/my frog.png"})
    words = shlex.split(request.format_command(InferenceConfig()))
    assert any(word.endswith("my frog.png") for word in words)
    assert not any("/" in word for word in words)


TEXTS = (
    *("x.yaml", "prompts.csv", "my prompts.txt", "a car. It falls.", "v1.5", "README.md falls"),
    *("-", "--steps", "--steps=3", "\u2014steps", "\u2013-steps=3", "steps=3", "a.b = c"),
    *("~", "~/x", "~root", "$HOME `id` $(id)", "!! !a", "# * ? [a] {a,b} & | > /", "%s %d"),
    *('it\'s "so"', "'", "\u201cfrog\u201d", "C:\\new\\table", "falls\\"),
    *(
        "\U0001f388 rises",
        "a \U0001f469\u200d\U0001f680",
        "\u0646\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645",
    ),
    *("a \u202ecar\u202c", "it's \\ \u200f\u05d0", "no", "null", "3", "0x10", "[a]", "{a}", "a: b"),
)


def parse_with_shell(lines, folder):
    """Run each command through bash and return the arguments that the CLI would receive."""
    lines = (f"{line}; printf '\\1'" for line in lines)
    script = "\n".join(("demo-t2v() { printf '%s\\0' \"$@\"; }", *lines))
    done = subprocess.run(["bash", "-c", script], cwd=folder, capture_output=True, check=True)
    assert not done.stderr
    return [words.split("\0")[:-1] for words in done.stdout.decode().split("\1")[:-1]]


@pytest.mark.slow
@needs_bash
def test_prompts_survive_shell_and_cli_parsing(limits, tmp_path, monkeypatch):
    """Covers prompts that look like flags, keys or paths, or that contain shell metacharacters."""
    for file in ("x.yaml", "prompts.csv", "my prompts.txt"):
        (tmp_path / file).write_text("prompt\na frog\n")
    read = []

    def prepare(_, jobs, *__, **_options):
        read.append(jobs)
        raise UserError("enough")

    monkeypatch.setattr(Workload, "prepare", prepare)
    forms = [form for text in TEXTS for form in (("decompose", text, text), ("grid", text, text))]
    few = {"seed": 7, "repeat_times": 1}  # fewer options make the CLI parse faster
    requests = [
        replace(limits.read_form(*form, *limits.get_initial_values(seed=7)), options=few)
        for form in forms
    ]
    commands = [request.format_command(InferenceConfig()) for request in requests]
    for request, command, words in zip(
        requests, commands, parse_with_shell(commands, tmp_path), strict=True
    ):
        assert escape_control_characters(command) == command
        done = in_process.run(tmp_path, *words)
        assert done.stderr == "demo-t2v: enough\n", command
        if request.grid:
            assert read.pop() == request.grid.make_jobs(7)
        else:
            (job,) = make_prompt_jobs(request.prompt, InferenceConfig(seed=7))
            assert read.pop() == [replace(job, motion=request.motion_prompt)]


@pytest.mark.parametrize(
    ("text", "crossfade", "error"),
    [
        ("", "", ""),
        ("0: rises; 4: falls; 6: ", "", ""),
        ("0: rises; 4: falls", "2", ""),
        ("0: rises; 4: falls", "x", ""),
        ("1: rises; 4: falls", "", "frame 0"),
        ("0: " + "x" * 1801, "", "1800"),
        ("0: rises; 8: falls", "", "frame 8"),
        ("0: rises; 2.5: falls", "", "2.5"),
        ("0: rises; 4: falls; 5: grows", "2", "frame 4"),
    ],
    ids=range(9),
)
def test_timeline_is_checked_while_the_user_types(limits, text, crossfade, error):
    _, found, message = render_timeline_check(limits, text, "8", "", crossfade).partition("alert")
    assert bool(found) == bool(error)
    assert error in message


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "hops"),
        ('"swings" slowly;', "hops"),
        ("0: rises", "hops"),
        ("0: rises; 2: ; 4:  falls", "0: rises; 2: hops; 4:  falls"),
        ("0: rises\n2:\n4: falls", "0: rises\n2: hops\n4: falls"),
        ("0: rises; 4: falls", "0: rises; 4: falls; 6: hops"),
        ("0: rises; 7: falls", "0: rises; 4: hops; 7: falls"),
        ("rises | falls", "0: rises; 4: falls; 6: hops"),
    ],
)
def test_a_one_click_motion_replaces_a_motion_and_extends_a_timeline(limits, text, expected):
    assert apply_suggestion(limits, text, "hops", "8", "", "") == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("it walks; it jumps", "cannot be split into rows"),
        ("0: rises; falls", "no start frame"),
        ("0: rises; 1: falls", "Increase Frames"),
        ("x" * 1801, "1800"),
    ],
    ids=range(4),
)
def test_a_one_click_motion_without_a_place_is_refused(limits, text, reason):
    with pytest.raises(RequestError, match=reason):
        apply_suggestion(limits, text, "hops", "2", "", "")


@pytest.mark.parametrize(
    "examples", [EXAMPLES, TOY_EXAMPLES, TINY_EXAMPLES], ids=["sprites", "toys", "tiny"]
)
def test_examples_are_small_and_have_their_videos(examples):
    assert 6 <= len(examples) <= 8
    assert {example.file for example in examples} == set(examples[0].folder.iterdir())
    assert sum(example.file.stat().st_size for example in examples) <= 600_000
    assert examples[0].tab == "generate"  # the page opens with it


def test_surprise_prefers_a_different_reliable_prompt():
    known = ["a car falls", "a frog spins", "a pig grows"]
    assert sample_prompt(Vocabulary([], known), "a car falls") == "a pig grows"
    assert sample_prompt(Vocabulary([], known[1:2]), "") == "a frog spins"
    assert sample_prompt(Vocabulary([], []), "a car") == "a car"


def test_only_unmodified_built_in_models_have_example_videos():
    assert get_example_videos(InferenceConfig()) == EXAMPLES
    assert get_example_videos(InferenceConfig(model="toys")) == TOY_EXAMPLES
    changes = {
        "model": "sprites-base",
        "lora": "x.safetensors",
        "scheduler": "ddim",
        "cache": "deep",
    }
    for name, value in changes.items():
        config = InferenceConfig(**{name: value})
        assert get_example_videos(config) == ()
        assert get_example_prompts(config)
