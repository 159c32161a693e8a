"""Grids of content and motion prompts, and their contact sheets."""

import errno
import json
from pathlib import Path

import numpy as np
import pytest
import torch

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.data.video import read_video
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference.grid import PromptGrid, read_grid
from demo_t2v.inference.jobs import derive_video_seed, make_jobs
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.visualization import video_grid
from demo_t2v.visualization.video_grid import MAX_GRID_RESOLUTION, VideoGrid, compute_cell_height
from helpers import in_process
from helpers.pipelines import in_one_step
from helpers.program import slashes
from helpers.systems import link_or_copy

CONTENTS = [("frog", "a frog in the sky"), ("car", "a car on the sand")]
MOTIONS = [("up", "a pear moves up"), ("both", "0: a pear falls; 2: a pear grows")]


def test_columns_share_seed_and_content_and_rows_share_motion() -> None:
    jobs = PromptGrid(CONTENTS, MOTIONS).make_jobs(seed=3)
    assert [job.id for job in jobs] == [
        "row up, column frog",
        "row up, column car",
        "row both, column frog",
        "row both, column car",
    ]
    assert [job.motion for job in jobs] == [MOTIONS[0][1]] * 2 + [MOTIONS[1][1]] * 2
    for first, second in zip(jobs[:2], jobs[2:], strict=True):
        assert (first.seed, first.prompt) == (second.seed, second.prompt)
    assert [job.seed for job in jobs[:2]] == [job.seed for job in make_jobs(CONTENTS, 1, 3)]


def test_cell_matches_a_separate_run(tiny_pipeline: DemoPipeline) -> None:
    runner = Runner(in_one_step(tiny_pipeline), InferenceConfig(device="cpu"))
    jobs = PromptGrid(CONTENTS, MOTIONS).make_jobs(seed=3)
    together = runner.denoise(jobs).latents
    alone = torch.cat([runner.denoise([job]).latents for job in jobs])
    assert (together - alone).abs().max() <= 1e-5
    assert (together[0] - together[2]).abs().max() > 1e-3


def test_rows_use_the_motion_column(tmp_path: Path) -> None:
    file = tmp_path / "prompts.csv"
    file.write_text("id,motion,prompt\na,0: rises; 8: falls,a car\nb,,a fish falls\n")
    grid = read_grid([str(file)], [str(file)])
    assert grid.columns == [("a", "a car"), ("b", "a fish falls")]
    assert grid.rows == [("a", "0: rises; 8: falls"), ("b", "a fish falls")]
    assert read_grid(["a car", "a hat"], ["rises"]).columns == [("1", "a car"), ("2", "a hat")]


def test_columns_keep_the_cells_of_their_prompt_file(tmp_path: Path) -> None:
    file = tmp_path / "prompts.csv"
    file.write_text("prompt,seed,negative,image\na car,0,blurry,car.png\n")
    (job,) = read_grid([str(file)], ["rises"]).make_jobs(seed=3)
    assert (job.seed, job.negative_prompt) == (derive_video_seed(0, "1", 0), "blurry")
    assert job.image == str(tmp_path / "car.png")


@pytest.mark.parametrize(("columns", "rows"), [(33, 1), (1, 33), (100, 100)])
def test_oversized_grids_are_rejected(columns: int, rows: int) -> None:
    line = f"32 .* {rows} motion .* {columns} content"
    with pytest.raises(UserError, match=line):
        read_grid(["a car"] * columns, ["rises"] * rows)


def test_cells_line_up_with_their_labels() -> None:
    colors = [(red, 10, 200) for red in (40, 80, 120, 160, 200, 240)]
    videos = [np.full((2, 32, 48, 3), color, np.uint8) for color in colors]
    videos[0][1] = 0  # its second frame
    grid = VideoGrid([videos[:3], videos[3:]], ["moves up", "falls"], ["a car", "a hat", "a key"])
    sheet = np.stack([*grid])
    assert sheet.shape == grid.shape
    assert sheet.shape[1] % 2 == sheet.shape[2] % 2 == 0
    cell = compute_cell_height(32, 3)
    assert cell % 32 == 0
    positions = [np.nonzero((sheet[0] == color).all(axis=-1)) for color in colors]
    corners = [(int(rows.min()), int(columns.min())) for rows, columns in positions]
    assert corners == sorted(corners)
    assert len({top for top, _ in corners}) == 2
    assert {len(rows) for rows, _ in positions} == {cell * cell * 48 // 32}
    first = (sheet[0] == colors[0]).all(axis=-1)
    assert (sheet[1][first] == 0).all()
    assert (sheet[0][~first] == sheet[1][~first]).all()
    left, top = sheet[0, :, :150], sheet[0, :20]
    assert (left < 100).any()
    assert (top < 100).any()


def test_large_sheets_have_small_cells() -> None:
    assert compute_cell_height(128, 2) == 256
    assert compute_cell_height(256, 2) == 256
    assert compute_cell_height(256, 32) == MAX_GRID_RESOLUTION // 32


def test_long_labels_are_truncated() -> None:
    videos = [[np.zeros((1, 64, 64, 3), np.uint8)] * 2]
    long = np.stack([*VideoGrid(videos, ["word " * 99], ["word " * 99, ""])])
    short = np.stack([*VideoGrid(videos, [""], ["", ""])])
    assert long.shape[1] - short.shape[1] < 200
    blank = long[:, : long.shape[1] - short.shape[1], -180:]
    assert (blank == 255).all()


@pytest.fixture
def workdir(tmp_path: Path, flat_folder: Path) -> Path:
    link_or_copy(tmp_path / "model", flat_folder)
    for name, prompts in (("contents", CONTENTS), ("motions", MOTIONS)):
        lines = ["id,prompt", *map(",".join, prompts)]
        (tmp_path / f"{name}.csv").write_text("\n".join(lines))
    return tmp_path


WORDS = ("grid", "--model", "model", "--steps", "1")


def test_png_sheet(workdir: Path) -> None:
    """The sheet's frames go into `outputs/grid` without removing a video that is already there."""
    earlier = workdir / "outputs" / "grid" / "frog.mp4"
    earlier.parent.mkdir(parents=True)
    earlier.write_bytes(b"earlier")
    words = (*WORDS, "--content", "contents.csv", "--motion", "motions.csv", "--format", "png")
    words += ("--seed", "5")
    done = in_process.run(workdir, *words, "--overwrite", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert len(report["videos"]) == 4
    assert (report["failed"], Path(report["grid"])) == (0, Path("outputs/grid"))
    frames = [f"{number:04d}.png" for number in range(4)]
    assert sorted(file.name for file in earlier.parent.iterdir()) == [*frames, "frog.mp4"]
    assert earlier.read_bytes() == b"earlier"
    name = "row-both-column-car-a-car-on-the-sand-0"
    entry = read_manifest(workdir / "outputs")[name]
    assert (entry["prompt"], entry["motion"]) == (CONTENTS[1][1], MOTIONS[1][1])
    assert entry["seed"] == derive_video_seed(5, "car", 0)
    again = in_process.run(workdir, *words)
    assert (again.returncode, slashes(again.stdout)) == (0, "outputs/grid\n")
    assert "0 generated, 4 already existed" in again.stderr


def test_videos_are_listed_even_if_the_sheet_fails(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", "outputs/grid.mp4")

    monkeypatch.setattr(video_grid, "write_video", fail)
    done = in_process.run(workdir, *WORDS, "--motion", "a car falls", "--content", "a car")
    assert (done.returncode, done.stdout) == (1, "outputs/row-1-column-1-a-car-0.mp4\n")
    made, line = done.stderr.splitlines()
    assert made.startswith("1 generated")
    assert line == "demo-t2v: outputs/grid.mp4: No space left on device"


@pytest.mark.parametrize(
    ("override", "named"),
    [("repeat=2", "--seed"), ("prompt=car", "--content"), ("prompts=a.csv", "--content")],
)
def test_options_that_a_grid_cannot_apply_are_refused(workdir: Path, override, named) -> None:
    words = (*WORDS, "--content", "a car", "--motion", "falls", override)
    in_process.assert_refused(workdir, named, *words)
    (workdir / "shared.yaml").write_text("seed: 1")
    in_process.assert_refused(workdir, named, *words, "--config", "shared.yaml")


def test_each_grid_in_a_folder_keeps_its_own_sheet(workdir: Path) -> None:
    (workdir / "shared.yaml").write_text("prompt: a hat\nrepeat: 5")  # the grid replaces both
    words = (*WORDS, "--frames", "2", "--motion", "a car falls", "--config", "shared.yaml")
    sheets = {}
    for content in ("a car", "a frog", "a car", "a frog"):
        done = in_process.run(workdir, *words, "--content", content, "fps=5")
        assert done.returncode == 0, done.stderr
        file = workdir / done.stdout.splitlines()[-1]
        assert sheets.setdefault(content, file) == file
    assert "0 generated, 1 already existed" in done.stderr
    assert sheets["a car"] == workdir / "outputs/grid.mp4"
    assert {*(workdir / "outputs").glob("grid*")} == {*sheets.values()}
    assert sheets["a car"].read_bytes() != sheets["a frog"].read_bytes()
    assert len(list_videos(workdir / "outputs")) == 2
    frames, fps = read_video(workdir / "outputs/grid.mp4")
    assert (len(frames), fps) == (2, 5)
