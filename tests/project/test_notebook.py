"""The quick start notebook runs in a Jupyter kernel."""

import base64
import re
import shlex
from pathlib import Path

import nbformat
import pytest

from demo_t2v.core.shell import join_command
from demo_t2v.data.video import read_video
from helpers import in_process
from helpers.program import COMMAND, ENVIRONMENT, ROOT, TIMEOUT
from helpers.published_layout import BASE, DEMO, write_published


@pytest.fixture
def notebook() -> nbformat.NotebookNode:
    return nbformat.read(ROOT / "examples/quickstart.ipynb", as_version=4)


def test_notebook_is_valid_and_stores_no_outputs(notebook):
    nbformat.validate(notebook)
    assert not any(cell.get("outputs") or cell.get("execution_count") for cell in notebook.cells)


@pytest.mark.slow
def test_cpu_cells_show_two_different_videos(notebook, tmp_path: Path):
    from nbclient import NotebookClient

    (tmp_path / "src/demo_t2v").mkdir(parents=True)
    (tmp_path / "examples").mkdir()
    cells = {cell.id: cell for cell in notebook.cells}
    cells["install"].source = cells["install"].source.replace("%pip", "!echo")
    # Only the first command has to find the installed CLI, which starts slowly.
    cells["motion"].source = cells["motion"].source.replace(
        "!demo-t2v", f"!{join_command(COMMAND)}"
    )
    client = NotebookClient(notebook, timeout=TIMEOUT, startup_timeout=TIMEOUT)
    client.km = client.create_kernel_manager()
    client.km.kernel_spec_manager.kernel_dirs = []  # use this interpreter, not the user's kernel
    environment = ENVIRONMENT | {"IPYTHONDIR": str(tmp_path / "ipython")}
    client.execute(cwd=tmp_path / "examples", env=environment)
    assert shlex.split(cells["install"].outputs[0].text) == ["install", "--quiet", "..[train]"]
    videos = []
    for name in ("generate", "motion"):
        embedded = re.search(r'data:video/mp4;base64,([^"]+)', str(cells[name].outputs))
        assert embedded, cells[name].outputs
        file = tmp_path / f"{name}.mp4"
        file.write_bytes(base64.b64decode(embedded[1]))
        videos.append(read_video(file)[0])
    assert videos[0].shape == videos[1].shape == (16, 128, 128, 3)
    assert (videos[0] != videos[1]).any()
    assert "No GPU found" in cells["gpu"].outputs[0].text
    assert cells["official"].outputs == cells["lora"].outputs == []


@pytest.mark.extended
def test_commands_of_the_gpu_cells_run_on_small_official_files(notebook, tmp_path: Path):
    (tmp_path / "models/demo").mkdir(parents=True)
    write_published(tmp_path / "models/demo", *BASE[1:], *DEMO)
    small = {
        "generate": "--steps 1 --frames 2 --height 64 --width 64",
        "train": "num_steps=1 resolution=64 num_frames=2 preview_prompts=[]",
    }
    source = "\n".join(cell.source for cell in notebook.cells if cell.id in ("official", "lora"))
    for command, args in re.findall(r"!demo-t2v (generate|train) (.*)", source):
        args = args.format(prompt="a horse", clips=(ROOT / "data/webvid").as_posix())
        done = in_process.run(tmp_path, command, *shlex.split(args), *small[command].split())
        assert done.returncode == 0, done.stderr
    folders = re.findall(r'show\("(.*)"\)', source)
    assert [len(list(tmp_path.glob(f"{folder}/*.mp4"))) for folder in folders] == [1, 1]
