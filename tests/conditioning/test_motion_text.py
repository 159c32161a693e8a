"""Motion prompts as people write them: each way in reads each form as the same timeline."""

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
from demo_t2v.conditioning.blend import Blend, MotionPromptError
from demo_t2v.conditioning.motion_text import as_motion_prompts, read_motion
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import UserError
from demo_t2v.inference.jobs import Job, make_jobs
from demo_t2v.inference.prompt_embeds import prompt_arguments
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.workload import Workload
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.web.fields import RequestError
from demo_t2v.web.request import Limits
from demo_t2v.web.timeline_editor import rows_text, timeline_rows
from helpers import in_process
from helpers.program import ROOT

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
    "one a line": ("0: waves\n4: jumps\n", TWO),
    "commas": ("0: waves, 4: jumps", TWO),
    "JSON": ('[["0", "waves"], [4, "jumps"]]', TWO),
    "timestamps": ("[00:00-00:01] waves\n[00:01-00:02] jumps", TWO),
}
"""What other programs read, and the same timeline here: 8 frames, 4 a second."""


def received(config: InferenceConfig, job: Job) -> Any:
    """The motion prompt that the pipeline gets for a job."""
    (motion,) = prompt_arguments([job], config, {}, None)["motion_prompt"]
    return read_motion(motion)


class Ways:
    """The ways in which a motion text comes to a pipeline, each with its result."""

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
        limits = Limits.of(self.pipeline, InferenceConfig())
        values = limits.values(num_frames=8, fps=4)
        request = limits.read_form("decompose", PROMPT, text, *values)
        config = request.config(InferenceConfig(), 1.0)
        return received(config, make_jobs([("1", *request.texts)], 1, 0, config)[0])

    def python(self, text: str) -> Any:
        self.pipeline.encode_prompt(PROMPT, text, num_frames=8, fps=4)
        return self.encoded.pop()


@pytest.fixture
def ways(
    tmp_path: Path, tiny_folder: Path, tiny_pipeline: DemoPipeline, monkeypatch: pytest.MonkeyPatch
) -> Ways:
    return Ways(tmp_path, tiny_folder, tiny_pipeline, monkeypatch)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "way", ["flag_motion_prompt", "flag_motion", "column", "yaml", "page", "python"]
)
def test_each_way_in_reads_each_form(ways: Ways, way: str, form: str) -> None:
    text, expected = FORMS[form]
    assert getattr(ways, way)(text) == expected


def test_the_table_of_other_programs() -> None:
    """Each row of the document has a timeline as it is there, and the same here."""
    table = (ROOT / "docs/generation.md").read_text().partition("| from | as there |")[2]
    rows = [
        line.replace("\\|", "\0").split("|") for line in table.split("\n\n")[0].splitlines()[2:]
    ]
    assert len(rows) == 6
    for _, _, there, here, _ in rows:
        first, second = (text.strip(" `").replace("\0", "|") for text in (there, here))
        assert read_motion(first, 8, 16) == read_motion(second, 8, 16)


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
def test_a_timeline_as_people_write_it(text: str) -> None:
    assert read_motion(text, 8, 16) == Timeline((0, 8), ("falls, then waits", "moves up"))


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
def test_the_values_of_a_call(entries: Any) -> None:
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
def test_words(text: str) -> None:
    assert read_motion(text, 8, 16) == text


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("[0s: a] [2s: b]", "frame 16 is beyond the clip; its last frame is 15"),
        ("[0s: a] [1s-3s: b]", "'b' ends at frame 23, beyond the clip; its last frame is 15"),
        (
            "[0s-1.5s: a] [1s: b]",
            "'b' begins at frame 8, but the motion before it ends at frame 11",
        ),
        ("[1s: a] [0s: b]", "frame 0 follows frame 8; frames must rise"),
        ("[0s: a] [1s b]", "has a number in brackets without a motion; write `[1s: waves]"),
        ("[0s: a] [1s: b] c", "'c' has no time, and no frame is left for it"),
        ('"0": "a", "16": "b"', "frame 16 is beyond the clip"),
        ('"8": "a", "0": "b"', "frame 0 follows frame 8"),
        ('"0": "a", "0": "b"', "frame 0 follows frame 0"),
        ('"0": "a" "8": "b"', "is no valid JSON; write `"),
        ('"0": "a", "8": 3', "3 is no text"),
        ("a | ", "the motion prompt at frame 8 is empty"),
        ("|".join("abcdefghijklmnopq"), "a motion has less than a frame; the video has 16"),
        ("a [0-50] | b [40-90]", "'b [40-90]' begins at 40, but the motion before it ends at 50"),
        ("a [50-0] | b [0-9]", "'a' has no frames"),
        ("a [0-50] | b", "'b' does not end with its share; write `waves [0-50] | jumps [50-150]`"),
        ('{"local_prompts": ["a", "b"], "segment_lengths": [1]}', "segment_lengths should be a li"),
        ('{"local_prompts": ["a", "b"], "segment_lengths": [1, -1]}', "'b' has no frames"),
        ('{"local_prompts": "a"}', "local_prompts should be a list of texts"),
        ('{"local_prompts": ["a"], "mode": "hard"}', "'mode' is no key of it; the keys are global"),
        ('{"global_prompt": "a cat", "local_prompts": ["a"]}', "global_prompt 'a cat' is not the"),
        ("0: a\n16: b", "frame 16 is beyond the clip"),
        ("0: a\nb", "'b' has no frame; write `0: falls; 8: grows`"),
        ("0: a 8: b", "there is no semicolon before `8:`"),
        ("a; 8: b", "'a' has no frame"),
        ("0-5: a; 8-15: b", "'b' begins at frame 8, but the motion before it ends at frame 5; let"),
        ("7-0: a; 8: b", "'7-0' ends before it begins"),
        ("8: a; 9: b", "begins at frame 8; it must begin at frame 0"),
        ("0: a; 1.5: b", "'1.5' is no frame"),
        ("-1: a; 8: b", "'-1' begins before the clip"),
        ("0s a; 1s b", "'0s a' should begin with a frame and a colon; write `0: falls; 8: grows`"),
        ("Scene 1:\na\nScene 2:\nb", "'Scene 1:' should begin with a frame and a colon"),
        ("0%: a; 50%: b", "'0%: a' should begin with a frame and a colon"),
    ],
)
def test_a_wrong_timeline_is_one_line_and_exit_code_2(tmp_path: Path, text: str, line: str) -> None:
    """The built-in model has 16 frames, 8 a second."""
    in_process.assert_refused(tmp_path, line, "generate", PROMPT, f"--motion-prompt={text}")


@pytest.mark.parametrize(
    ("value", "line"),
    [
        ({}, "is empty"),
        ({8: "a"}, "begins at frame 8"),
        ({"first": "a"}, "'first' is no frame and no time"),
        ([(0, "a"), (8,)], r"\(8,\) has no frame"),
        ([(0, None)], "None is no text"),
        ([3], "3 has no frame"),
        ([["a", "b"]], "'a' has no frame"),
        ([(True, "a")], "True is no frame"),
    ],
)
def test_wrong_values_of_a_call(value: Any, line: str) -> None:
    with pytest.raises(MotionPromptError, match=f"^timeline: {line}"):
        as_motion_prompts(value, 8, 16)


def test_what_a_call_must_say() -> None:
    with pytest.raises(MotionPromptError, match="'0s' needs fps; give it, or a frame"):
        read_motion("0s: a; 1s: b")
    with pytest.raises(MotionPromptError, match="shares of a video need its num_frames"):
        read_motion("a | b")


@pytest.mark.parametrize(
    ("text", "motion", "line"),
    [
        ("[1s: swims]", "swims", "no motion is given before frame 8, so 'swims' is there, too"),
        (
            "0-3: swims; 4-7: dives",
            Timeline((0, 4), ("swims", "dives")),
            "no motion is given from frame 8 on, so 'dives' goes on",
        ),
        ("8: swims", "8: swims", "'8: swims' is read as words; a timeline begins with `0:`"),
    ],
)
def test_a_timing_without_an_effect_is_logged_once(
    caplog: pytest.LogCaptureFixture, text: str, motion: MotionPrompt, line: str
) -> None:
    for _ in range(2):
        assert read_motion(text, 8, 16) == motion
    assert caplog.messages == [f"timeline: {line}"]


PIECES = (
    *("falls", "rises", "0", "8", "1.5", "s", ":", " ", ", ", ";", "\n", "|", "[", "]", "{", "}"),
    *('"', "-", "+", "->", "0: ", "8: ", "4-7: ", '"0": "', '"8": "', "[0s: ", "[1s: ", "[0-5] | "),
    *("a:0.5 + b:0.5", "**", "\u2013", "\uff1a", "\u201c", '{"local_prompts": ["', "0:02"),
)
texts = st.lists(st.sampled_from(PIECES), max_size=12).map("".join) | st.text(
    st.characters(exclude_categories=["Cc", "Cf", "Cs"])  # files leave characters without width out
)


def read(motion: Any) -> str:
    """The motion prompt with single spaces, or that it is refused, which takes one line."""
    try:
        found = str(read_motion(motion, 8, 16, PROMPT))
    except UserError as error:
        (_,) = str(error).splitlines()
        return "refused"
    return " ".join(found.replace("\\n", " ").split()).strip("; ")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("texts")


@pytest.fixture(scope="module")
def limits(tiny_pipeline: DemoPipeline) -> Limits:
    return Limits.of(tiny_pipeline, InferenceConfig())


SHORT_CLIP = "beyond the clip|less than a frame|contains a tag"
"""Why the page, whose model makes 8 frames, refuses what others read."""


def read_on_page(limits: Limits, text: str) -> str:
    """The motion prompt of a request, or the error."""
    values = limits.values(num_frames=8)
    try:
        return read(limits.read_form("decompose", PROMPT, text, *values).motion_prompt)
    except RequestError as error:
        return str(error)


@given(text=texts)
def test_any_text_is_read_or_refused_alike(limits: Limits, folder: Path, text: str) -> None:
    expected = read(text)
    flags = load(InferenceConfig, None, (), {"motion": [text], "motion_prompt": text})
    assert read(flags.motion_prompt) == expected
    assert read(flags.motion or "") == expected
    (folder / "config.yaml").write_text(yaml.safe_dump({"motion_prompt": text}))
    assert read(load(InferenceConfig, folder / "config.yaml").motion_prompt) == expected
    (folder / "prompts.json").write_text(json.dumps([{"prompt": PROMPT, "motion": text}]))
    ((_, _, *motion),) = read_prompts(folder / "prompts.json")
    assert not motion or read(motion[0]) == expected  # `-` or `NA` is an empty cell
    on_page = read_on_page(limits, text)
    assert on_page == expected or expected == "refused" or re.search(SHORT_CLIP, on_page)


@given(texts)
def test_the_rows_of_the_page_are_read_as_the_text(text: str) -> None:
    if rows := timeline_rows(text, 16, 8):
        assert read(rows_text(rows)) == read(text)


@given(
    st.lists(st.integers(1, 99), min_size=1, unique=True).map(sorted),
    st.text("ab ,.:;|8[]\"'", min_size=1),
)
def test_a_timeline_as_json_is_the_same(starts: list[int], motion: str) -> None:
    timeline = dict.fromkeys((0, *starts), motion)
    assert read(json.dumps(timeline)) == read(timeline)


@pytest.mark.parametrize(
    "unit", ["8", " ", ";", ", 1", "0: ", "[0s: ", "[[", "x->y:", "a:", '"0": ']
)
def test_long_texts_are_quick(unit: str) -> None:
    """A visitor of the page may send any text; a slow pattern takes minutes for these."""
    for text in (unit * 100_000, f"0:{unit * 100_000} x"):
        read(text)


def test_motions_of_a_json_file(tmp_path: Path) -> None:
    file = tmp_path / "prompts.jsonl"
    file.write_text('{"prompt": "a car", "motion": {"0": "rises", "8": "falls"}}\n')
    ((_, _, motion),) = read_prompts(file)
    assert read_motion(motion) == Timeline((0, 8), ("rises", "falls"))


@pytest.mark.parametrize(
    "text",
    [
        "'0: rises; 8: falls'",
        "['0: rises', '8: falls']",
        "{0: rises, 8: falls}",
        "[{0: rises}, {8: falls}]",
    ],
)
def test_a_timeline_in_yaml(text: str) -> None:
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
def test_the_values_of_yaml(tmp_path: Path, text: str, prompts: tuple[str, ...]) -> None:
    (tmp_path / "a.yaml").write_text(text)
    config = load(InferenceConfig, tmp_path / "a.yaml")
    assert read_motion(config.motion or config.motion_prompt, 8, 16) == Timeline((0, 8), prompts)
