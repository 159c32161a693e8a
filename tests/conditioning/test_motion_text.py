"""Tests that every entry point parses every motion prompt format to the same timeline."""

import csv
import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v import pipeline as pipeline_module
from demo_t2v.conditioning import blend, timeline_reader
from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.motion_text import as_motion_prompts, parse_motion_prompt
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import MotionPromptError, UserError
from demo_t2v.inference.jobs import Job, make_jobs
from demo_t2v.inference.prompt_embeds import get_prompt_arguments
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.workload import Workload
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.timeline_editor import format_as_rows
from helpers import in_process
from helpers.program import ROOT
from helpers.regex_work import CountingPattern

PROMPT = "a frog"
TWO = Timeline((0, 4), ("waves", "jumps"))
FORMS = {
    "FramePack-Studio": ("[0s: waves] [1s: jumps]", TWO),
    "FramePack-Studio, an end and text outside": (
        "stands [0.5s-1s: waves] [1s-1.5s: jumps]",
        Timeline((0, 2, 4, 6), ("stands", "waves", "jumps", "stands")),
    ),
    "FizzNodes": (
        '"0" :"waves",\n"4" :"jumps",\n',
        Timeline((0, 4), (Blend(("waves", "jumps"), ((1, 0), (0, 1))), "jumps")),
    ),
    "WanVideoWrapper": ("waves | jumps", TWO),
    "ComfyUI-PromptRelay": (
        "waves [0-50] | jumps [50-200]",
        Timeline((0, 2), ("waves", "jumps")),
    ),
    "Prompt Relay": (
        '{"global_prompt": "a frog", "local_prompts": ["waves", "jumps"], '
        '"segment_lengths": [2, 6]}',
        Timeline((0, 2), ("waves", "jumps")),
    ),
    "one per line": ("0: waves\n4: jumps\n", TWO),
    "commas": ("0: waves, 4: jumps", TWO),
    "JSON": ('[["0", "waves"], [4, "jumps"]]', TWO),
    "timestamps": ("[00:00-00:01] waves\n[00:01-00:02] jumps", TWO),
}
"""Timeline formats of other tools, with the expected result for 8 frames at 4 fps."""


def received(config: InferenceConfig, job: Job) -> Any:
    """Return the motion prompt that the pipeline receives for a job."""
    (motion,) = get_prompt_arguments([job], config, {}, None)["motion_prompt"]
    return parse_motion_prompt(motion)


class EntryPoints:
    """Sends a motion prompt through each entry point and returns the parsed result."""

    def __init__(
        self, folder: Path, model: Path, pipeline: DemoPipeline, patch: pytest.MonkeyPatch
    ) -> None:
        self.folder, self.pipeline = folder, pipeline
        self.options = ("--frames", "8", "--fps", "4", "--model", model)
        self.work: list[Workload] = []
        self.encoded: list[MotionPrompt] = []
        patch.setattr(Workload, "run", lambda work, _: self.work.append(work))

        def encode(states: Any, prompts: list[MotionPrompt], *_: Any) -> Any:
            self.encoded += prompts
            return states

        patch.setattr(pipeline_module, "encode_timelines", encode)

    def command(self, *words: object) -> Any:
        done = in_process.run(self.folder, "generate", *words, *self.options)
        assert self.work, done.stderr
        work = self.work.pop()
        return received(work.config, work.jobs[0])

    def flag_motion_prompt(self, text: str) -> Any:
        return self.command(PROMPT, f"--motion-prompt={text}")

    def flag_motion(self, text: str) -> Any:
        return self.command(PROMPT, f"--motion={text}")

    def column(self, text: str) -> Any:
        with (self.folder / "list.csv").open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([("prompt", "motion"), (PROMPT, text)])
        return self.command("--prompts", "list.csv")

    def yaml(self, text: str) -> Any:
        values = [
            self.command(PROMPT, "--config", "a.yaml")
            for key in ("motion", "motion_prompt")
            if (self.folder / "a.yaml").write_text(yaml.safe_dump({key: text}))
        ]
        assert values[0] == values[1]
        return values[0]

    def page(self, text: str) -> Any:
        limits = FormSpec.from_pipeline(self.pipeline, InferenceConfig())
        values = limits.get_initial_values(num_frames=8, fps=4)
        request = limits.read_form("decompose", PROMPT, text, *values)
        config = request.to_config(InferenceConfig(), 1.0)
        return received(config, make_jobs([("1", *request.prompt_texts)], 1, 0, config)[0])

    def python(self, text: str) -> Any:
        self.pipeline.encode_prompt(PROMPT, text, num_frames=8, fps=4)
        return self.encoded.pop()


@pytest.fixture
def entry_points(
    tmp_path: Path, tiny_folder: Path, tiny_pipeline: DemoPipeline, monkeypatch: pytest.MonkeyPatch
) -> EntryPoints:
    return EntryPoints(tmp_path, tiny_folder, tiny_pipeline, monkeypatch)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "way", ["flag_motion_prompt", "flag_motion", "column", "yaml", "page", "python"]
)
def test_every_entry_point_parses_every_format(
    entry_points: EntryPoints, way: str, form: str
) -> None:
    text, expected = FORMS[form]
    assert getattr(entry_points, way)(text) == expected


def test_documented_timeline_formats_are_equivalent() -> None:
    """Each row of the docs table pairs another tool's syntax with our equivalent."""
    page = (ROOT / "docs/reference/generation_details.md").read_text("utf-8")
    table = page.partition("| Tool | Its syntax |")[2]
    rows = [
        line.replace("\\|", "\0").split("|") for line in table.split("\n\n")[0].splitlines()[2:]
    ]
    assert len(rows) == 6
    for _, _, there, here, _ in rows:
        first, second = (text.strip(" `").replace("\0", "|") for text in (there, here))
        assert parse_motion_prompt(first, 8, 16) == parse_motion_prompt(second, 8, 16)


@pytest.mark.parametrize(
    "text",
    [
        "0:falls, then waits;8:moves up;",
        "0\uff1afalls, then waits\uff1b8\uff1amoves up",
        "0\uff1afalls, then waits\uff0c8\uff1amoves up",
        "0-7: falls, then waits; 8\u201315: moves up",
        "0 to 8: falls, then waits; 8 to 16: moves up",
        "Frame 0: falls, then waits; frame 8: moves up",
        "0,0s: falls, then waits; 1,0 sec: moves up",
        "0-1s: falls, then waits, 1-2s: moves up",
        "0:00: falls, then waits; 0:01: moves up",
        "**0s-1s**: falls, then waits\n\n**1s-2s:** moves up",
        "{0: falls, then waits, 8: moves up}",
        "[0s] falls, then waits [1s] moves up",
        "[0s: falls, then waits], [1s: moves up]",
        '{"0": "falls, then waits", "8": "moves up"}',
        '["0: falls, then waits", "8: moves up"]',
        '[{"0": "falls, then waits"}, {"8": "moves up"}]',
        "falls, then waits [50] | moves up [50]",
        '{"local_prompts": ["falls, then waits", "moves up"], "segment_lengths": ["3", 3.0]}',
    ],
)
def test_timeline_spelling_variants_are_parsed(text: str) -> None:
    assert parse_motion_prompt(text, 8, 16) == Timeline((0, 8), ("falls, then waits", "moves up"))


@pytest.mark.parametrize(
    "entries",
    [
        {0: "rises", 8: "falls"},
        {"0": "rises", "8.0": "falls"},
        {"0s": "rises", "1s": "falls"},
        [(0, "rises"), (8, "falls")],
        [["0", "rises"], ["8", "falls"]],
    ],
)
def test_timeline_accepts_mappings_and_pairs(entries: Any) -> None:
    expected = Timeline((0, 8), ("rises", "falls"))
    assert as_motion_prompts(entries, fps=8) == [expected]
    assert as_motion_prompts([entries, "falls"], fps=8) == [expected, "falls"]
    assert as_motion_prompts(entries, fps=8, prompts=["a car", "a frog"]) == [expected, expected]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "10:30 on a clock",
        "it is 10:30, 11:30 or 12:30",
        "a 16:9 video",
        "it spins: fast; then falls",
        "press [1]",
        "turns left [4k]",
        "[16:9] turns left",
        "2 frogs fall; 3 frogs rise",
        " two  spaces ",
        "8: falls",
    ],
)
def test_ordinary_text_is_not_a_timeline(text: str) -> None:
    assert parse_motion_prompt(text, 8, 16) == text


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("[0s: a] [2s: b]", "frame 16 is past the end of the video. The last frame is 15"),
        ("[0s: a] [1s-3s: b]", "'b' ends at frame 23, but the last frame of the video is 15"),
        (
            "[0s-1.5s: a] [1s: b]",
            "'b' begins at frame 8, but the previous motion ends at frame 11",
        ),
        ("[1s: a] [0s: b]", "must be strictly increasing, but frame 0 follows frame 8"),
        (
            "[0s: a] [1s b]",
            "has a number in brackets without a motion. Use the format `[1s: waves]",
        ),
        (
            "[0s: a] [1s: b] c",
            "'c' has no start time, and the other motions already cover every frame",
        ),
        ('"0": "a", "16": "b"', "frame 16 is past the end of the video"),
        ('"8": "a", "0": "b"', "frame 0 follows frame 8"),
        ('"0": "a", "0": "b"', "frame 0 follows frame 0"),
        ('"0": "a" "8": "b"', "is not valid JSON. Use the format `"),
        ('"0": "a", "8": 3', "3 is not a string"),
        ("a | ", "the motion prompt at frame 8 is empty"),
        ("|".join("abcdefghijklmnopq"), "shorter than one frame in a 16-frame video"),
        ("a [0-50] | b [40-90]", "'b [40-90]' begins at 40, but the previous motion ends at 50"),
        ("a [50-0] | b [0-9]", "'a' covers no frames"),
        (
            "a [0-50] | b",
            "'b' does not end with a range in brackets. Use the format "
            "`waves [0-50] | jumps [50-150]`",
        ),
        (
            '{"local_prompts": ["a", "b"], "segment_lengths": [1]}',
            "`segment_lengths` must be a list",
        ),
        ('{"local_prompts": ["a", "b"], "segment_lengths": [1, -1]}', "'b' covers no frames"),
        ('{"local_prompts": "a"}', "`local_prompts` must be a non-empty list of strings"),
        ('{"local_prompts": ["a"], "mode": "hard"}', "unknown key 'mode'. The valid keys are glob"),
        (
            '{"global_prompt": "a cat", "local_prompts": ["a"]}',
            "`global_prompt` must match the content prompt, but got 'a cat'",
        ),
        ("0: a\n16: b", "frame 16 is past the end of the video"),
        ("0: a\nb", "'b' has no start frame. Use the format `0: falls; 8: grows`"),
        ("0: a 8: b", "expected a semicolon before `8:`"),
        ("a; 8: b", "'a' has no start frame"),
        (
            "0-5: a; 8-15: b",
            "'b' begins at frame 8, but the previous motion ends at frame 5. Start",
        ),
        ("7-0: a; 8: b", "'7-0' ends before it begins"),
        ("8: a; 9: b", "must begin at frame 0, but it begins at frame 8"),
        ("0: a; 1.5: b", "'1.5' is not a valid frame"),
        ("-1: a; 8: b", "'-1' begins before the start of the video"),
        (
            "0s a; 1s b",
            "'0s a' must begin with a frame number followed by a colon. Use the format `0: falls; "
            "8: grows`",
        ),
        (
            "Scene 1:\na\nScene 2:\nb",
            "'Scene 1:' must begin with a frame number followed by a colon",
        ),
        ("0%: a; 50%: b", "'0%: a' must begin with a frame number followed by a colon"),
    ],
)
def test_invalid_timeline_exits_with_code_2_and_a_one_line_error(
    tmp_path: Path, text: str, line: str
) -> None:
    """The built-in model generates 16 frames at 8 fps."""
    in_process.assert_refused(tmp_path, line, "generate", PROMPT, f"--motion-prompt={text}")


@pytest.mark.parametrize(
    ("value", "line"),
    [
        ({}, "it is empty"),
        ({8: "a"}, "the first motion must begin at frame 0, but it begins at frame 8"),
        ({"first": "a"}, "'first' is not a valid frame number or timestamp"),
        ([(0, "a"), (8,)], r"\(8,\) has no start frame"),
        ([(0, None)], "None is not a string"),
        ([3], "3 has no start frame"),
        ([["a", "b"]], "'a' has no start frame"),
        ([(True, "a")], "True is not a valid frame"),
    ],
)
def test_invalid_timeline_values_are_rejected(value: Any, line: str) -> None:
    with pytest.raises(MotionPromptError, match=f"^Invalid timeline: {line}"):
        as_motion_prompts(value, 8, 16)


def test_timestamps_need_fps_and_relative_lengths_need_num_frames() -> None:
    with pytest.raises(MotionPromptError, match="'0s' requires a positive `fps`"):
        parse_motion_prompt("0s: a; 1s: b")
    with pytest.raises(MotionPromptError, match="relative lengths requires `num_frames`"):
        parse_motion_prompt("a | b")


@pytest.mark.parametrize(
    ("text", "motion", "line"),
    [
        (
            "[1s: swims]",
            "swims",
            "The timeline has no motion before frame 8, so 'swims' starts at frame 0.",
        ),
        (
            "0-3: swims; 4-7: dives",
            Timeline((0, 4), ("swims", "dives")),
            "The timeline has no motion from frame 8 onward, so 'dives' continues to the end.",
        ),
        (
            "8: swims",
            "8: swims",
            "Treating '8: swims' as a plain prompt, because a timeline must begin with `0:`. To "
            "change the motion during the video, write '0: it stands; 8: swims'.",
        ),
    ],
)
def test_ineffective_timing_is_logged_once(
    caplog: pytest.LogCaptureFixture, text: str, motion: MotionPrompt, line: str
) -> None:
    for _ in range(2):
        assert parse_motion_prompt(text, 8, 16) == motion
    assert caplog.messages == [line]


PIECES = (
    *("falls", "rises", "0", "8", "1.5", "s", ":", " ", ", ", ";", "\n", "|", "[", "]", "{", "}"),
    *('"', "-", "+", "->", "0: ", "8: ", "4-7: ", '"0": "', '"8": "', "[0s: ", "[1s: ", "[0-5] | "),
    *("a:0.5 + b:0.5", "**", "\u2013", "\uff1a", "\u201c", '{"local_prompts": ["', "0:02"),
)
texts = st.lists(st.sampled_from(PIECES), max_size=12).map("".join) | st.text(
    st.characters(exclude_categories=["Cc", "Cf", "Cs"])  # prompt files strip zero-width characters
)


def read(motion: Any) -> str:
    """Return the parsed prompt with normalized whitespace, or "refused" for a one-line error."""
    try:
        found = str(parse_motion_prompt(motion, 8, 16, PROMPT))
    except UserError as error:
        (_,) = str(error).splitlines()
        return "refused"
    return " ".join(found.replace("\\n", " ").split()).strip("; ")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("texts")


@pytest.fixture(scope="module")
def limits(tiny_pipeline: DemoPipeline) -> FormSpec:
    return FormSpec.from_pipeline(tiny_pipeline, InferenceConfig())


SHORT_CLIP = "past the end of the video|shorter than one frame|contains an HTML-like tag"
"""Errors that occur only in the web UI, whose test model generates 8 frames."""


def read_on_page(limits: FormSpec, text: str) -> str:
    """Return the motion prompt of a web request, or the error message."""
    values = limits.get_initial_values(num_frames=8)
    try:
        return read(limits.read_form("decompose", PROMPT, text, *values).motion_prompt)
    except RequestError as error:
        return str(error)


@pytest.mark.slow
@given(text=texts)
def test_all_entry_points_agree_on_arbitrary_text(
    limits: FormSpec, folder: Path, text: str
) -> None:
    expected = read(text)
    flags = load(InferenceConfig, None, (), {"motion": [text], "motion_prompt": text})
    assert read(flags.motion_prompt) == expected
    assert read(flags.motion or "") == expected
    (folder / "config.yaml").write_text(yaml.safe_dump({"motion_prompt": text}))
    in_config = read(load(InferenceConfig, folder / "config.yaml").motion_prompt)
    assert in_config == expected or text[0] in "\u201c\u201e"  # a config drops curly quotes
    (folder / "prompts.json").write_text(json.dumps([{"prompt": PROMPT, "motion": text}]))
    ((_, _, *motion),) = read_prompts(folder / "prompts.json")
    assert not motion or read(motion[0]) == expected  # `-` and `NA` count as empty cells
    on_page = read_on_page(limits, text)
    assert on_page == expected or expected == "refused" or re.search(SHORT_CLIP, on_page)


@given(texts)
def test_timeline_editor_rows_round_trip(text: str) -> None:
    if rows := format_as_rows(text, 16, 8):
        assert read(rows) == read(text)


@given(
    st.lists(st.integers(1, 99), min_size=1, unique=True).map(sorted),
    st.text("ab ,.:;|8[]\"'", min_size=1),
)
def test_json_timeline_matches_the_mapping(starts: list[int], motion: str) -> None:
    timeline = dict.fromkeys((0, *starts), motion)
    assert read(json.dumps(timeline)) == read(timeline)


def count_pattern_steps(text: str) -> int:
    """Return the number of steps that the parser's regular expressions take on `text`."""
    counters = []
    with pytest.MonkeyPatch.context() as patch:
        for module in (blend, timeline_reader):
            for name, value in vars(module).items():
                if isinstance(value, re.Pattern):
                    counters.append(CountingPattern(value, limit=100_000))
                    patch.setattr(module, name, counters[-1])
        read(text)
    return sum(counter.steps for counter in counters)


@pytest.mark.parametrize(
    "unit", ["8", " ", ";", ", 1", "0: ", "[0s: ", "[[", "x->y:", "a:", '"0": ']
)
@pytest.mark.parametrize("template", ["{}", "0:{} x"])
def test_pattern_matching_takes_linear_work(unit: str, template: str) -> None:
    """Web users can send any text, and a backtracking pattern would take minutes on long ones."""
    short, long = (count_pattern_steps(template.format(unit * count)) for count in (40, 80))
    assert 0 < long <= 2.2 * short
    read(template.format(unit * 100_000))  # must not exceed the recursion limit either


def test_prompt_file_accepts_a_json_timeline(tmp_path: Path) -> None:
    file = tmp_path / "prompts.jsonl"
    file.write_text('{"prompt": "a car", "motion": {"0": "rises", "8": "falls"}}\n')
    ((_, _, motion),) = read_prompts(file)
    assert parse_motion_prompt(motion) == Timeline((0, 8), ("rises", "falls"))


@pytest.mark.parametrize(
    "text",
    [
        "'0: rises; 8: falls'",
        "['0: rises', '8: falls']",
        "{0: rises, 8: falls}",
        "[{0: rises}, {8: falls}]",
    ],
)
def test_yaml_override_accepts_a_timeline(text: str) -> None:
    assert load(InferenceConfig, None, [f"motion={text}"]).motion == ("0: rises", "8: falls")


@pytest.mark.parametrize(
    ("text", "prompts"),
    [
        ("motion: |\n  0: falls\n  8: grows\n", ("falls", "grows")),
        ("motion:\n  - 0: falls\n  - 8: grows\n", ("falls", "grows")),
        ("motion: [[0, falls], [8, grows]]", ("falls", "grows")),
        ("motion: {0: falls; fast, 8: grows}", ("falls; fast", "grows")),
        ("motion: {local_prompts: [falls, grows], segment_lengths: [1, 1]}", ("falls", "grows")),
        ("motion_prompt: {0: falls, 8: grows}", ("falls", "grows")),
    ],
)
def test_yaml_config_accepts_every_timeline_format(
    tmp_path: Path, text: str, prompts: tuple[str, ...]
) -> None:
    (tmp_path / "a.yaml").write_text(text)
    config = load(InferenceConfig, tmp_path / "a.yaml")
    assert parse_motion_prompt(config.motion or config.motion_prompt, 8, 16) == Timeline(
        (0, 8), prompts
    )
