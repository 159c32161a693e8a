"""The column options of `demo-t2v data shards`."""

import json
import tarfile

import pytest

from helpers.in_process import run
from helpers.numbered_videos import write_numbered


@pytest.mark.parametrize(
    ("path", "options", "caption"),
    [
        ("file", "", "a dog runs"),
        ("file", "--path-column file", "a dog runs"),
        ("file", "--caption-column name", "take one"),
        ("file", "--path-column file --caption-column name", "take one"),
        ("videoid", "--path-column videoid", "take one"),
    ],
)
def test_omitted_column_is_detected(tmp_path, path, options, caption):
    write_numbered(tmp_path / "a.mp4", 16, 3)
    (tmp_path / "a.csv").write_text(f"{path},name,caption\na.mp4,take one,a dog runs\n")
    done = run(tmp_path, *f"data shards --csv a.csv --videos . --out out {options}".split())
    assert done.returncode == 0, done.stderr
    with tarfile.open(next(tmp_path.glob("out/*.tar"))) as shard:
        (name,) = (name for name in shard.getnames() if name.endswith(".json"))
        assert json.load(shard.extractfile(name))["caption"] == caption
