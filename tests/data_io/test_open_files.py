"""Readers close their files, and keep few of them open at a time."""

import gc
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.core.text_files import read_text
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.data.pairing.tables import SAMPLE_ROWS, read_records
from demo_t2v.evaluation.measured_video import FeatureFile
from demo_t2v.inference.prompt_files import read_prompts


@contextmanager
def assert_files_are_closed() -> Iterator[None]:
    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        yield
        gc.collect()
    assert [str(found.message) for found in caught if found.category is ResourceWarning] == []


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", "prompt\na dog\na cat\n"),
        ("a.txt", "```\na dog\na cat\n```\n"),
        ("a.json", '["a dog", "a cat"]'),
        ("a.yaml", "- a dog\n- a cat\n"),
    ],
)
def test_text_readers_close_their_files(tmp_path, name, text):
    file = tmp_path / name
    file.write_text(text, "utf-8")
    with assert_files_are_closed():
        assert read_text(file) == text
        assert read_prompts(file)
        assert list(read_records(file, PairingOptions()))
        next(read_records(file, PairingOptions()))  # an abandoned reader


def test_feature_file_is_closed_after_its_last_features():
    with assert_files_are_closed():
        stored = FeatureFile().store(np.ones((2, 3)))
        gc.collect()
        assert stored.read().sum() == 6
        del stored


@pytest.mark.parametrize("has_info_file", [False, True])
def test_tables_of_subfolders_are_not_open_together(tmp_path, monkeypatch, has_info_file):
    rows = [f"{row}.mp4,a dog runs" for row in range(SAMPLE_ROWS + 1)]
    for name in "abcd":
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.mp4").touch()
        (tmp_path / name / "metadata.csv").write_text("\n".join(["file,caption", *rows]), "utf-8")
    if has_info_file:
        (tmp_path / "a/0.info.json").write_text('{"id": "0"}', "utf-8")
    streams, counts = [], []

    def open_and_count(file, *arguments, open_file=Path.open, **options):
        streams.append(open_file(file, *arguments, **options))
        counts.append(sum(not stream.closed for stream in streams))
        return streams[-1]

    monkeypatch.setattr(Path, "open", open_and_count)
    keys = [pair.key for pair in pair_videos(tmp_path).pairs]
    assert keys == [f"{name}/{row}.mp4" for name in "abcd" for row in range(len(rows))]
    assert max(counts) <= 2
