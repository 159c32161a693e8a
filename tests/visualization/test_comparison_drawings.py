"""The side-by-side video and the figure of a comparison, and the labels of drawings."""

import numpy as np
import pytest
from PIL import Image

from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.data.folder import FIGURE_NAME, is_report_file
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import Job
from demo_t2v.visualization import comparison, grids
from demo_t2v.visualization.comparison import (
    ComparedColumn,
    write_comparison_figure,
    write_comparison_video,
)
from demo_t2v.visualization.labels import fit_labels
from demo_t2v.visualization.text import wrap_text
from demo_t2v.visualization.video_grid import MAX_SHOWN_ROWS, VideoGrid

CHINESE = ["小猫在草地上跑", "小狗在海边散步"]


@pytest.fixture
def drawn(monkeypatch):
    """The labels that are drawn, in order and without repeats."""
    texts, draw_label = {}, grids.draw_label

    def record(text, *arguments):
        texts[text] = None
        return draw_label(text, *arguments)

    monkeypatch.setattr(grids, "draw_label", record)
    return texts


def make_jobs(count):
    return [Job(str(n), f"prompt {n}", 0, 0) for n in range(1, count + 1)]


def make_column(folder, column, num_rows, length=11, size=(40, 24)):
    """Write lossless videos whose frames have the color (column, row, frame)."""
    files = [folder / f"{column}-{row}" for row in range(num_rows)]
    for row, file in enumerate(files):
        file.mkdir()
        for frame in range(length):
            Image.new("RGB", size, (column, row, frame)).save(file / f"{frame:04}.png")
    return ComparedColumn(f"step {column}", files, 8)


def find_frames(file):
    """Map each color of `make_column` to the top, left, height and width of its area."""
    pixels = np.asarray(Image.open(file))
    found = {}
    for color in np.unique(pixels[pixels[..., 0] > pixels[..., 1]], axis=0):
        ys, xs = np.nonzero((pixels == color).all(-1))
        found[tuple(color.tolist())] = (ys.min(), xs.min(), np.ptp(ys) + 1, np.ptp(xs) + 1)
    return found


def test_figure_has_evenly_spaced_frames_of_the_first_prompts_at_their_own_size(tmp_path, drawn):
    sizes = {100: (40, 24), 200: (24, 56)}
    columns = [make_column(tmp_path, n, 4, size=size) for n, size in sizes.items()]
    write_comparison_figure(make_jobs(4), columns, tmp_path / FIGURE_NAME)
    frames = find_frames(tmp_path / FIGURE_NAME)
    assert sorted(frames, key=frames.get) == [
        (column, row, frame) for row in range(3) for column in sizes for frame in range(0, 11, 2)
    ]
    assert all((width, height) == sizes[key[0]] for key, (*_, height, width) in frames.items())
    numbers = ["1", "3", "5", "7", "9", "11"]
    assert [*filter(None, drawn)] == [
        *("prompt 1", "prompt 2", "prompt 3", "step 100", *numbers, "step 200")
    ]


def test_figure_numbers_the_frames_of_each_length(tmp_path, drawn):
    columns = [make_column(tmp_path, 100 + n, 1, n, size=(96, 24)) for n in (6, 11)]
    write_comparison_figure(make_jobs(1), columns, tmp_path / FIGURE_NAME)
    numbers = [int(text.split()[1]) for text in drawn if text.startswith("frame ")]
    assert numbers == [1, 2, 3, 4, 5, 6, 7, 9, 11]


def test_figure_shows_each_prompt_once_and_a_single_frame_once(tmp_path):
    jobs = [Job(key, key, repeat, 0) for key in "ab" for repeat in range(2)]
    write_comparison_figure(jobs, [make_column(tmp_path, 100, 4, 1)], tmp_path / FIGURE_NAME)
    frames = find_frames(tmp_path / FIGURE_NAME)
    assert {key: box[2:] for key, box in frames.items()} == {
        (100, 0, 0): (24, 40),
        (100, 2, 0): (24, 40),
    }


def test_figure_of_32_columns_has_its_prompts_next_to_each_other(tmp_path):
    columns = [make_column(tmp_path, 100 + n, 2, 1) for n in range(32)]
    write_comparison_figure(make_jobs(2), columns, tmp_path / FIGURE_NAME)
    frames = find_frames(tmp_path / FIGURE_NAME)
    assert sorted(frames, key=frames.get) == [(100 + n, r, 0) for n in range(32) for r in (0, 1)]


def test_large_figure_drops_prompts_and_frames_instead_of_pixels(tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "MAX_FIGURE_PIXELS", 3 * 40 * 24)
    write_comparison_figure(make_jobs(2), [make_column(tmp_path, 100, 2)], tmp_path / FIGURE_NAME)
    assert [*find_frames(tmp_path / FIGURE_NAME)] == [(100, 0, 0), (100, 0, 5), (100, 0, 10)]


def test_only_a_drawn_figure_is_excluded_from_datasets(tmp_path):
    file = tmp_path / FIGURE_NAME
    write_comparison_figure(make_jobs(1), [make_column(tmp_path, 100, 1, 1)], file)
    assert is_report_file(file)
    Image.new("RGB", (8, 8)).save(file)
    assert not is_report_file(file)


def test_side_by_side_video_shows_a_selection_in_order(tmp_path, drawn):
    files = [*make_column(tmp_path, 100, 1, 1, (32, 32)).files] * 2990
    columns = [ComparedColumn(label, files, 8) for label in "ab"]
    write_comparison_video(make_jobs(2990), columns, tmp_path / "out.mp4")
    assert read_frames(tmp_path / "out.mp4").shape[1] // 164 == MAX_SHOWN_ROWS
    numbers = [int(text.split()[1]) for text in drawn if text.startswith("prompt")]
    assert numbers == sorted(numbers)
    assert (numbers[0], numbers[-1]) == (1, 2990)


def test_video_of_32_columns_wraps_them(tmp_path, drawn):
    files = make_column(tmp_path, 100, 1, 1, (32, 32)).files
    columns = [ComparedColumn(f"seed={n}", files, 8) for n in range(32)]
    write_comparison_video(make_jobs(1), columns, tmp_path / "out.mp4")
    _, height, width, _ = read_frames(tmp_path / "out.mp4").shape
    assert (height // 164, (width - 200) // 164) == (3, 11)
    assert [text for text in drawn if "seed" in text] == [column.label for column in columns]


@pytest.mark.parametrize("write", [write_comparison_video, write_comparison_figure])
@pytest.mark.parametrize(("ids", "keys"), [(["cat", "dog"], ["cat", "dog"]), (["猫", "狗"], "12")])
def test_text_without_a_font_starts_with_an_id(tmp_path, drawn, caplog, write, ids, keys):
    jobs = [Job(key, prompt, 0, 0) for key, prompt in zip(ids, CHINESE, strict=True)]
    files = make_column(tmp_path, 100, 2, 1, (160, 160)).files
    columns = [ComparedColumn(f"negative={text}", files, 8) for text in CHINESE]
    write(jobs, columns, tmp_path / "out.mp4")
    expected = {*(f"{key}: [...]" for key in keys), "1: negative=[...]", "2: negative=[...]"}
    assert drawn.keys() - {"", "frame 1"} == expected
    assert not caplog.text


def test_grids_and_contact_sheets_also_tell_such_text_apart(tmp_path, drawn):
    video = np.zeros((1, 32, 32, 3), np.uint8)
    next(iter(VideoGrid([[video] * 2], ["跑"], CHINESE, row_ids=["run"], column_ids=["a", "b"])))
    write_video(video, tmp_path / "a.mp4", 8)
    grids.draw_contact_sheet((tmp_path / "a.mp4", prompt) for prompt in CHINESE)
    assert drawn.keys() - {""} == {f"{key}: [...]" for key in ("run", "a", "b", "1", "2")}


def test_long_path_keeps_its_end():
    paths = [f"lora={'experiments/' * 9}{name}/final" for name in ("wave", "jump")]
    labels = fit_labels(paths, 160, 3)
    assert [label[-10:] for label in labels] == ["wave/final", "jump/final"]
    assert all(label.startswith("lora=") for label in labels)
    assert all(len(wrap_text(label, 160, None)) <= 3 for label in labels)


@pytest.mark.parametrize(
    "texts", [["café", "cafe"], ["a dog"] * 2, [f"{'a ' * 99}{n}{' b' * 99}" for n in (1, 2)]]
)
def test_labels_that_would_look_the_same_are_numbered(texts):
    assert [label[:3] for label in fit_labels(texts, 160, 2)] == ["1: ", "2: "]
