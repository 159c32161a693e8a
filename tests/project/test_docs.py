"""Tests of the docs. The ```sh and ```python blocks of each page run in order in a fresh folder.

`shorten` adds options that make them fast, so that the pages can show commands worth copying.
A ```console block is not run, because it needs GPUs, several machines, downloads or hours.
`test_walkthroughs.py` runs such blocks for the walkthroughs of the official model.
In the reference, ```py blocks are signatures and ```text blocks are command usage lines.
The CLI must accept the commands and options in all blocks, including those in README.md.
"""

import ast
import re
import runpy
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
import typer
import yaml
from diffusers import DDPMScheduler
from packaging.requirements import Requirement
from pydantic import TypeAdapter
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import demo_t2v
from demo_t2v.cli import app
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError
from demo_t2v.data.video import read_video
from demo_t2v.evaluation.benchmark_config import list_builtin_benchmarks
from demo_t2v.evaluation.synthetic.score import read_report
from demo_t2v.losses import objective
from demo_t2v.training.config import (
    AnyTrainConfig,
    OneOrMoreDatasets,
    denoiser,
)
from demo_t2v.training.metrics import read_records
from helpers import in_process
from helpers.ignored_files import list_unignored_files
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT
from helpers.released_checkout import INFERENCE, TRAINING, write_checkout
from helpers.systems import link_or_copy, needs_bash
from launch import split

DOCS = sorted((ROOT / "docs").rglob("*.md"))
GUIDES = sorted((ROOT / "docs").glob("*.md"))
TRAINING_DETAILS = ROOT / "docs/reference/training_details.md"
"""Its examples continue those of the training guide, so they run in the same folder."""
READMES = [ROOT / name / "README.md" for name in ("benchmarks", "configs", "scripts")]
ALL = [*sorted(ROOT.glob("*.md")), *READMES, *DOCS]
SOURCES = ("src", "configs", "scripts", "tools", "examples", "benchmarks", "spaces", "prompts")
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INLINE = re.compile(r"`(demo-t2v [^`]+)`")
HERE_DOCUMENT = re.compile(r"^cat > .*?^END$", re.MULTILINE | re.DOTALL)
CODE_LOCATION = re.compile(r"((?:`\w[^`]*`\s(?:and|or)\s)*`\w[^`]*`)\sin\s`([\w/]+\.py)`")
LAUNCHED = {"demo-t2v", "demo_t2v", "scripts/inference_deepspeed.sh", "scripts/train_deepspeed.sh"}
OTHERS = {
    "cd",
    "git",
    "cp",
    "mkdir",
    "curl",
    "for",
    "done",
    "rm",
    "hf",
    "make",
    "pip",
    "pytest",
    "sbatch",
    "sglang",
    "source",
    "tensorboard",
    "vllm",
}
"""Third-party commands that appear in the docs."""
SMALL = "--steps 1 --height 32 --width 32"
SHORTCUTS = {
    "--model models/mine": "--steps 1 --frames 2 --height 64 --width 64",
    "train_deepspeed": "num_steps=2",  # one optimizer step
    "t2v_": "",  # the test provides small official configs
    "generate.*(--motion |outputs/frog)": SMALL,  # these need all frames
    "t2v (generate|compare|grid|explain)": f"{SMALL} --frames 2",
    "learn-motion": "--steps 2",
    "mine.yaml$": "--steps 1 num_frames=2 height=32 width=32",
    "--from-scratch": (
        "num_steps=1 warmup_steps=0 batch_size=2 num_inference_steps=1 resolution=32 num_frames=2"
    ),
    "t2v train": (
        "num_steps=1 warmup_steps=0 batch_size=2 resolution=64 num_frames=2 preview_prompts=[]"
    ),
    "data sprites": "--clips 4",
    "evaluate synthetic": "--base '' --trained 1 --held-out 1",
    "evaluate sensitivity": "--groups 2",
}
"""Options to append to a command. The first pattern that matches applies."""
SMALL_PIPELINE = """
from functools import partialmethod
from demo_t2v import DemoPipeline
small = {"num_inference_steps": 1, "height": 32, "width": 32}
DemoPipeline.__call__ = partialmethod(DemoPipeline.__call__, **small)
"""
"""Code that makes the pipeline calls of a Python program fast."""
RUN = ("sh", "python")
LONG_PAGES = ("deployment", "official")
"""Pages that CI skips. `test_ray_runs.py` and `test_official_readme.py` run similar commands."""
PROGRAM: Any = typer.main.get_command(app)


@pytest.mark.parametrize("file", [*DOCS, ROOT / "CHANGELOG.md"], ids=lambda file: file.stem)
def test_headings_are_unique(file: Path) -> None:
    text = BLOCK.sub("", file.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ .*$", text, re.MULTILINE)
    assert sorted(headings) == sorted(set(headings))


def blocks(file: Path, *kinds: str) -> list[tuple[str, str]]:
    """Return the (language, text) of each code block in a page."""
    found = BLOCK.findall(file.read_text(encoding="utf-8"))
    return [(kind, text) for kind, text in found if kind in kinds]


def commands(text: str) -> list[list[str]]:
    """Split a block into argument lists, dropping comments, heredocs and redirections."""
    joined = HERE_DOCUMENT.sub("", text).replace("\\\n", " ")
    lines = [shlex.split(line.partition(" 2> ")[0], comments=True) for line in joined.splitlines()]
    return [words for words in lines if words]


def asked(words: list[str]) -> list[str]:
    """Return the CLI's own arguments, without environment variables and launcher options."""
    start = next(number for number, word in enumerate(words) if word in LAUNCHED)
    program, rest = words[start], words[start + 1 :]
    if program.startswith("scripts/"):
        assert (ROOT / program).is_file()
        kind = "inference" if "inference" in program else "train"
        command = "generate" if kind == "inference" else "train"
        return split([command, f"configs/t2v_{kind}_deepspeed.yaml", *rest])[1]
    return rest


def is_protocol(name: str) -> bool:
    """Return whether `evaluate` treats `name` as a benchmark config."""
    return name in ("BENCHMARK", *list_builtin_benchmarks()) or name.endswith(".yaml")


def check(words: list[str], whole: bool = True) -> None:
    """Raise an error unless the CLI accepts the command, its options and its config keys."""
    program, name = PROGRAM, "demo-t2v"
    if words[:1] in (["--install-completion"], ["--version"]):
        return
    while hasattr(program, "commands") and words:
        name, *words = words
        if name not in program.commands and is_protocol(name):
            name, words = "protocol", [name, *words]
        program = program.commands[name]
    try:
        parsed = program.make_context(name, list(words)).params
    except Exception as error:
        kind = type(error).__name__  # typer may use its own vendored copy of click
        if kind == "Exit" or (kind in ("MissingParameter", "NoArgsIsHelpError") and not whole):
            return  # --help, or a command that is only named
        raise
    config = parsed.get("config")
    if name == "generate" and config and (ROOT / config).is_file():
        overrides = [word for word in parsed["words"] or [] if "=" in word]
        load(InferenceConfig, ROOT / config, overrides)
    if "deepspeed_config=paper.json" in words:
        return  # the reader creates this file, as `test_paper_experiments.py` does
    if name == "train" and config and (ROOT / config).is_file():
        load(AnyTrainConfig, ROOT / config, parsed["overrides"] or [])


@pytest.mark.parametrize("file", ALL, ids=lambda file: file.relative_to(ROOT).as_posix())
def test_cli_accepts_every_documented_command(file: Path) -> None:
    for _, text in blocks(file, "sh", "console"):
        for words in commands(text):
            if words[0] == "python" and words[1].endswith(".py"):
                assert (ROOT / words[1]).is_file()
            elif words[0] not in OTHERS and words[:2] != ["bash", "models/download.sh"]:
                check(asked(words))
    for text in INLINE.findall(BLOCK.sub("", file.read_text(encoding="utf-8"))):
        check(asked(shlex.split(text)), whole=False)


def test_invalid_commands_are_detected() -> None:
    with pytest.raises(Exception, match="No such option: --nonsense"):
        check(["generate", "--nonsense", "3"])
    with pytest.raises(ConfigError, match="unknown key nonsense"):
        check(["generate", "--config", "configs/inference.yaml", "nonsense=3"])
    for words in (["nonsense"], ["evaluate", "nonsense"]):
        with pytest.raises(KeyError):
            check(words)


@pytest.mark.parametrize("file", ALL, ids=lambda file: file.relative_to(ROOT).as_posix())
def test_block_languages_are_valid(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    assert text.count("```") == 2 * len(BLOCK.findall(text))
    assert {kind for kind, _ in BLOCK.findall(text)} <= {
        *RUN,
        "bibtex",
        "caddy",
        "console",
        "json",
        "nginx",
        "py",
        "pycon",
        "text",
        "yaml",
    }
    for _, block in blocks(file, "yaml"):
        TypeAdapter(OneOrMoreDatasets).validate_python(yaml.safe_load(block)["train_dataset"])


def test_links_of_all_markdown_files_resolve() -> None:
    files = {*ALL, *(file for name in SOURCES for file in (ROOT / name).rglob("*.md"))}
    for file in files - {*(ROOT / "src/demo_t2v/assets/report").iterdir()}:  # templates
        text = BLOCK.sub("", file.read_text(encoding="utf-8"))
        for link in re.findall(r"(?:\]\(|<img [^>]*src=\")(?!https?:)([^)\" ]+)[)\"]", text):
            assert_target_exists(file, link)


def assert_target_exists(source: Path, link: str) -> None:
    """Check the file and the heading of a link that is relative to `source`."""
    name, _, anchor = link.partition("#")
    target = source.parent / name if name else source
    assert target.exists(), f"{source}: {link}"
    if anchor:
        prose = BLOCK.sub("", target.read_text(encoding="utf-8"))
        headings = re.findall(r"^#+ (.*)", prose, re.MULTILINE)
        anchors = [re.sub(r"[^\w -]", "", text).lower().replace(" ", "-") for text in headings]
        assert anchor in anchors, f"{source}: {link}"


@pytest.mark.parametrize("link", ["missing.md", "page.md#missing", "#missing", "#a-comment"])
def test_broken_links_are_detected(link: str, tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# Out of memory\n\n```sh\n# A comment\n```\n", encoding="utf-8")
    assert_target_exists(page, "page.md#out-of-memory")
    with pytest.raises(AssertionError, match=link):
        assert_target_exists(page, link)


def test_index_links_every_page() -> None:
    index = ROOT / "docs/index.md"
    links = re.findall(r"\]\(([\w./]+\.md)\)", index.read_text(encoding="utf-8"))
    linked = {(index.parent / link).resolve() for link in links}
    pages = [*DOCS, ROOT / "benchmarks/README.md", ROOT / "CHANGELOG.md"]
    assert [page for page in pages if page != index and page.resolve() not in linked] == []


def test_table_of_pip_extras_matches_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    page = (ROOT / "docs/installation.md").read_text(encoding="utf-8")
    table = page.partition("\n## Pip extras\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([\w-]+)` \|.*\|(.*)\|$", table, re.MULTILINE)
    listed = {extra: set(re.findall(r"`([\w-]+)`", installs)) for extra, installs in rows}
    expected = {extra: {Requirement(text).name for text in extras[extra]} for extra in extras}
    expected["dev"] = Requirement(extras["dev"][0]).extras  # its row names extras, not packages
    assert listed == expected


def test_pages_named_in_messages_help_and_model_cards_exist() -> None:
    files = [file for name in SOURCES for file in (ROOT / name).rglob("*")]
    links = {
        link
        for file in files
        if file.suffix in (".py", ".md", ".yaml", ".sh", ".sbatch", ".html", ".ipynb")
        for link in re.findall(
            r"\b(?:docs|configs|benchmarks)/[\w/]+\.md(?:#[\w-]+)?", file.read_text("utf-8")
        )
    }
    assert len(links) > 5
    for link in links:
        assert_target_exists(ROOT / "README.md", link)


def test_messages_point_to_the_manual_by_path() -> None:
    """A phrase such as "see the training guide" would escape the check of pages and sections."""
    for file in (ROOT / "src").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(file.read_text("utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                phrase = re.search(r"\bthe (\w+ )?(guide|manual|docs|README)\b", str(node.value))
                assert not phrase, f"{file}, line {node.lineno}"


def test_python_reference_lists_what_the_guides_teach() -> None:
    reference = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    taught = set()
    for file in (*GUIDES, *ROOT.glob("*.md"), *(ROOT / "examples").glob("*.py")):
        text = file.read_text(encoding="utf-8")
        for module, names in re.findall(r"^from (demo_t2v\S*) import (.*)", text, re.MULTILINE):
            taught |= {f"{module}.{name}" for name in names.split(", ")}
        if file in GUIDES:
            taught |= set(re.findall(r"`(demo_t2v(?:\.\w+)+)`", text))
    assert "demo_t2v.losses.motion.video_motion_loss" in taught
    shown = re.findall(r"^```py\n([\w.]+)", reference, re.MULTILINE)
    assert taught - {*shown, *(name.rpartition(".")[0] for name in shown)} == set()


def shorten(text: str) -> str:
    """Append the matching `SHORTCUTS` to each command of a shell block."""
    lines = []
    for line in text.replace("\\\n", " ").splitlines():
        options = (options for pattern, options in SHORTCUTS.items() if re.search(pattern, line))
        lines.append(f"{line} {next(options, '')}".rstrip())
    return "\n".join(lines)


def shorten_python(code: str) -> str:
    """Prepend `SMALL_PIPELINE`, in its own namespace so that it hides no missing import."""
    return f"exec({SMALL_PIPELINE!r}, {{}})\n{code}"


def run(kind: str, text: str, folder: Path) -> None:
    """Run a block in `folder`, in-process if it contains only `demo-t2v` commands."""
    if kind == "sh" and not re.search(r"[*>]|^(?!demo-t2v|  )", text.strip(), re.MULTILINE):
        for _, *words in commands(text):
            done = in_process.run(folder, *words)
            assert done.returncode == 0, f"{words}\n{done.stdout}\n{done.stderr}"
        return
    program = ["bash", "-euo", "pipefail"] if kind == "sh" else [PYTHON, "-"]
    options = {"cwd": folder, "env": ENVIRONMENT, "timeout": TIMEOUT}
    done = subprocess.run(program, input=text, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{text}\n{done.stdout}\n{done.stderr}"


@needs_bash
@pytest.mark.slow
@pytest.mark.parametrize(
    "file",
    [
        pytest.param(file, id=file.stem, marks=[pytest.mark.extended] * (file.stem in LONG_PAGES))
        for file in DOCS
        if blocks(file, *RUN) and file != TRAINING_DETAILS
    ],
)
@pytest.mark.usefixtures("ray_home")
def test_code_blocks_run(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link_or_copy(tmp_path / "src", ROOT / "src")
    for name in ("configs", "examples", "prompts", "scripts"):
        shutil.copytree(ROOT / name, tmp_path / name)
    few = (ROOT / "prompts/examples.csv").read_text(encoding="utf-8").splitlines()[:3]
    (tmp_path / "prompts/examples.csv").write_text("\n".join(few), encoding="utf-8")
    example = tmp_path / "examples/make_backward_clips.py"
    example.write_text(shorten_python(example.read_text(encoding="utf-8")), encoding="utf-8")
    if file.stem == "official":
        write_checkout(tmp_path)
    (tmp_path / "outputs").mkdir()
    own = {"XDG_CACHE_HOME": str(tmp_path / "cache"), "RAY_worker_niceness": "0"}
    for name, value in own.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setitem(ENVIRONMENT, name, value)
    continued = blocks(TRAINING_DETAILS, *RUN) if file.stem == "training" else []
    for kind, text in [*blocks(file, *RUN), *continued]:
        if "--engine ray" in text and find_spec("ray") is None:
            continue  # the newest Python has no Ray
        run(kind, shorten(text) if kind == "sh" else shorten_python(text), tmp_path)
    if file.stem != "official":  # its mock checkout has more files than the repository
        assert_only_ignored_files_are_new(tmp_path)
    if file.stem == "training":
        default = read_records(tmp_path / "runs/backward/metrics.jsonl")[-1]
        enabled = read_records(tmp_path / "runs/text-motion/metrics.jsonl")[-1]
        assert default.keys() & {"video_motion", "text_motion", "regularization"} == {
            "video_motion"
        }
        assert enabled["text_motion"] != 0
    if file.stem == "official":  # the official DeepSpeed config names this folder
        curves = EventAccumulator(str(tmp_path / "tensorboard_log/demo")).Reload()
        assert curves.Scalars("train/loss")


@needs_bash
@pytest.mark.slow
def test_python_example_of_the_readme_runs(tmp_path: Path) -> None:
    ((kind, code),) = blocks(ROOT / "README.md", "python")
    run(kind, shorten_python(code), tmp_path)
    assert read_video(tmp_path / "ufo.gif")[0].shape[1:] == (32, 32, 3)
    assert_only_ignored_files_are_new(tmp_path)


@needs_bash
@pytest.mark.extended
def test_trial_run_of_the_contributor_guide_works(tmp_path: Path) -> None:
    (kind, text), *_ = blocks(ROOT / "CONTRIBUTING.md", "sh")
    run(kind, shorten(text[text.index("cat > ") :]), tmp_path)
    assert {"video_motion", "text_motion"} <= {
        *read_records(tmp_path / "runs/try/metrics.jsonl")[0]
    }
    assert len(list(tmp_path.glob("outputs/try/*.mp4"))) == 1
    assert_only_ignored_files_are_new(tmp_path)


def test_loss_of_the_guide_works_in_the_objective() -> None:
    function, entry, field = (text for _, text in blocks(ROOT / "docs/test_a_loss.md", "py"))
    names = {**vars(objective), **vars(denoiser)}
    exec(f"{function}\n{entry}\nterm, = LOSS_TERMS\n{field}", names)
    latents = torch.arange(3.0).reshape(1, 1, 3, 1, 1) * 2
    batch = objective.DenoiserBatch(latents, latents, torch.tensor([5]), None, None, None)
    owner = objective.Objective(DDPMScheduler(prediction_type="sample"))
    inputs = objective.LossInputs(batch, latents, objective.DenoiserOutput(latents), owner)
    assert names["term"].compute(inputs) == 4
    assert names[names["term"].weight_key] == 0


def assert_only_ignored_files_are_new(folder: Path) -> None:
    """Assert that `git status` would be clean if `folder` were a clone."""
    if shutil.which("git"):
        assert [name for name in list_unignored_files(folder) if not (ROOT / name).exists()] == []


def test_the_versions_agree() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    changes = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    releases = re.findall(r"^## (\d\S*)", changes, re.MULTILINE)
    assert citation["version"] == project["version"] == releases[0] == demo_t2v.__version__


def test_code_locations_include_only_the_names_before_in() -> None:
    text = "`focus_weight` scales `first` and `second` or `third` in\n`losses/motion.py`."
    assert CODE_LOCATION.findall(text) == [("`first` and `second` or `third`", "losses/motion.py")]


def test_paper_map_points_to_existing_functions() -> None:
    rows = CODE_LOCATION.findall((ROOT / "docs/method.md").read_text("utf-8"))
    assert len(rows) > 10
    for names, place in rows:
        source = (ROOT / "src" / "demo_t2v" / place).read_text(encoding="utf-8")
        for name in re.findall(r"`(?:\w+\.)*(\w+)", names):
            assert re.search(rf"(def|class) {name}\b", source), f"{name} in {place}"


def keys(tree: dict[str, Any], above: tuple[str, ...] = ()) -> Iterator[set[str]]:
    """Yield the dotted key of each leaf together with its prefixes."""
    for key, value in tree.items():
        dotted = (*above, f"{above[-1]}.{key}" if above else key)
        if isinstance(value, dict):
            yield from keys(value, dotted)
        else:
            yield set(dotted)


@pytest.mark.parametrize("tree", [INFERENCE, TRAINING], ids=["inference", "training"])
def test_every_official_key_is_documented(tree: dict[str, Any]) -> None:
    page = (ROOT / "docs/reference/official_configs.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`([\w.]+)`", page))
    assert [beginnings for beginnings in keys(tree) if not named & beginnings] == []


def test_score_tables_match_the_stored_scores() -> None:
    script = runpy.run_path(str(ROOT / "scripts/docs/document_models.py"))
    page = (ROOT / "benchmarks/README.md").read_text(encoding="utf-8")
    (block,) = script["block"]("score tables").findall(page)
    reports = {model: read_report(script["score_file"](model)) for model in script["SCORES"]}
    assert block == script["score_tables"](reports.values())
    for model, report in reports.items():
        right = sum(
            video.criteria_met["motion"]
            for video in report.subjects[0].select_split(held_out=False)
        )
        assert f"| `{model}` | trained | 216 | {right / 216:.0%}"[:-1] in block
