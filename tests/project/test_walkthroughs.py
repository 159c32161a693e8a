"""Follow the walkthroughs of the official model, with small files from a local mock Hub.

A ```text block is either a folder tree or the output of the command before it. Numbers in the
output may differ, and `...` stands for any text.
"""

import re
import shlex
import shutil
from functools import partial, partialmethod
from pathlib import Path

import pytest

from demo_t2v import DemoPipeline
from demo_t2v.data.video import read_video
from helpers import in_process, program
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.program import ROOT, slashes
from helpers.shallow_layout import use_shallow_unet, write_repositories
from helpers.systems import link_or_copy, needs_bash

pytestmark = [pytest.mark.slow, needs_bash]
SHORTCUTS = {
    "generate": "--steps 1 --frames 2 --height 64 --width 64",
    "compare": "--steps 1 --frames 2 --height 64 --width 64",
    "train": "num_steps=2 resolution=64 num_frames=2 num_inference_steps=1",
}


@pytest.fixture(autouse=True)
def _fresh_clone(tmp_path, monkeypatch):
    use_shallow_unet(monkeypatch)
    monkeypatch.setattr(FolderHub, "folder", tmp_path / "hub", raising=False)
    monkeypatch.setattr(FolderHub, "sent", [], raising=False)
    write_repositories(FolderHub.folder)
    shutil.copytree(ROOT / "prompts", tmp_path / "prompts")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(program.ENVIRONMENT, "XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setitem(
        program.ENVIRONMENT, "PYTHONPATH", program.build_python_path(ROOT / "tests")
    )
    with serve(FolderHub) as address, hub_at(address, tmp_path):
        yield


def run_command(line: str) -> str:
    """Run a shortened `demo-t2v` command and return everything that it printed."""
    _, command, *words = shlex.split(line, comments=True)
    run = partial(program.run, command=(program.PYTHON, "-m", "helpers.shallow_layout"))
    if command == "download":  # subprocesses are offline
        run = in_process.run
    done = run(Path.cwd(), command, *words, *SHORTCUTS.get(command, "").split())
    assert done.returncode == 0, f"{line}\n{done.stderr}"
    return slashes(done.stdout + done.stderr)


def check_output(shown: str, printed: str) -> None:
    shown, printed = (re.sub(r"\d+(\.\d+)?([MG]iB)?", "0", text) for text in (shown, printed))
    for line in shown.splitlines():
        pattern = ".*".join(map(re.escape, line.split("...")))
        assert re.search(f"^{pattern}$", printed, re.MULTILINE), f"{line}\n{printed}"


def check_tree(tree: str) -> None:
    parts: list[str] = []
    for indent, name in re.findall(r"^([│├└─ ]*)(\S+)", tree, re.MULTILINE):
        parts[len(indent) // 4 :] = [name]
        assert Path(*parts).exists()


def read_section(page: str, heading: str) -> str:
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    _, rest = text.split(f"\n## {heading}\n")
    return rest.partition("\n## ")[0]


def follow_walkthrough(section: str) -> None:
    """Run and check the blocks of a section."""
    printed = ""
    for kind, text in re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL):
        if kind == "console":
            commands = [line for line in text.splitlines() if not line.startswith("pip ")]
            printed = "".join(map(run_command, commands))
        elif kind == "py":
            exec(text.replace('"cuda"', '"cpu"').replace("float16", "float32"), {})
        elif "└──" in text:
            check_tree(text)
        elif kind != "python":  # `test_docs.py` runs these blocks
            check_output(text, printed)


@pytest.mark.extended
def test_generate_with_the_official_model(monkeypatch):
    small = {"num_inference_steps": 1, "num_frames": 2, "height": 64, "width": 64}
    monkeypatch.setattr(DemoPipeline, "__call__", partialmethod(DemoPipeline.__call__, **small))
    follow_walkthrough(read_section("official.md", "Generate with the official model"))
    assert len(list(Path("outputs/official").glob("*.mp4"))) == 3
    assert read_video(Path("horse.gif"))[0].shape == (2, 64, 64, 3)


def test_fine_tune_the_official_model():
    section = read_section("official.md", "Fine-tune the official model")
    Path("clips").mkdir()
    for number, (name, caption) in enumerate(re.findall(r"── (\w+)\.txt +(.*)", section), start=1):
        shutil.copy(ROOT / f"data/webvid/videos/{number}.mp4", f"clips/{name}.mp4")
        Path(f"clips/{name}.txt").write_text(caption, encoding="utf-8")
    run_command("demo-t2v download --to models")
    follow_walkthrough(section)
    assert Path("runs/horses.jpg").is_file()
    first, second = (read_video(file)[0] for file in Path("outputs").glob("*/*/*.mp4"))
    assert (first != second).any()


@pytest.mark.extended
def test_full_fine_tuning_starts_from_the_official_motion_weights():
    section = read_section("official.md", "A smaller training config").replace("\\\n", " ")
    (command,) = re.findall(r"^demo-t2v train .* base=models/demo .*", section, re.MULTILINE)
    for name in ("configs", "data"):
        link_or_copy(Path(name), ROOT / name)
    run_command("demo-t2v download --to models")
    run_command("demo-t2v convert models/demo official")
    small = "flow=lucas_kanade stop_grad_index=0 batch_size=1 mixed_precision=no preview_prompts=[]"
    run_command(f"{command} {small} gradient_accumulation=1")
    before, after = map(DemoPipeline.from_pretrained, ("official", "runs/fine-tuned/final"))
    for name in ("unet", "motion_encoder"):
        initial, trained = (getattr(pipe, name).state_dict() for pipe in (before, after))
        changes = {key: (trained[key] - initial[key]).abs().max() for key in initial}
        assert 0 < max(changes.values()) < 1e-4  # two steps at a learning rate of at most 1e-5
        if name == "unet":
            assert all("motion_attentions" in key for key, change in changes.items() if change)
