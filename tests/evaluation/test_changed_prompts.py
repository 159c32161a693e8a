"""A prompt file that was edited after `generate` has read it causes one warning."""

import pytest

from demo_t2v.data.pairing import PairingOptions
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import list_videos
from helpers import in_process

ORIGINAL = "id,prompt\n1,  a deer runs \n2,a cat jumps\n3,a cat jumps\n"
WARNING = "changes the prompts of"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Two videos for each row of `ORIGINAL`. The built-in model replaces the deer."""
    root = tmp_path_factory.mktemp("generated")
    (root / "prompts.csv").write_text(ORIGINAL, encoding="utf-8")
    options = ("--steps", 1, "--frames", 2, "--height", 32, "--width", 32, "--repeat", 2)
    done = in_process.run(root, "generate", "--prompts", "prompts.csv", "--out", "out", *options)
    assert done.returncode == 0, done.stderr
    assert "a horse" in (root / "out/manifest.jsonl").read_text(encoding="utf-8")
    return root / "out"


def attach(folder, text, **options):
    file = folder.with_name("edited.csv")
    file.write_text(text, encoding="utf-8")
    videos = attach_prompts(list_videos(folder), file, PairingOptions(**options))
    return [video.prompt for video in videos]


@pytest.mark.parametrize("ids", ["id", "file_name"])
def test_an_edited_row_is_used_with_a_warning(folder, caplog, ids):
    prompts = attach(folder, ORIGINAL.replace("deer runs", "fox digs").replace("id,", f"{ids},"))
    assert prompts == ["a fox digs"] * 2 + ["a cat jumps"] * 4
    (message,) = [message for message in caplog.messages if WARNING in message]
    assert f"2 of 6 videos. For example, {list_videos(folder)[0].name} was generated" in message
    assert "with 'a deer runs', but its row has 'a fox digs'" in message
    assert "remove --prompts" in message
    assert attach_prompts(list_videos(folder), None)[0].prompt == "a deer runs"


@pytest.mark.parametrize("text", [ORIGINAL, ORIGINAL.replace("cat ", "cat  ")])
def test_the_same_prompts_are_silent(folder, caplog, text):
    assert len(attach(folder, text)) == 6
    assert WARNING not in caplog.text


@pytest.mark.parametrize(
    ("header", "row", "options"),
    [
        ("file_name,prompt", "{name},new", {}),
        ("id,path,prompt", "{id},out\\{name},new", {}),
        ("id,path,prompt", "{id},out/{name},new", {}),
        ("id,prompt,long", "{id},{prompt},new", {"caption_column": "long"}),
    ],
)
def test_deliberate_changes_are_silent(folder, tmp_path, caplog, header, row, options):
    videos = list_videos(folder)[::2]
    rows = [row.format(name=video.name, id=video.id, prompt=video.prompt) for video in videos]
    file = tmp_path / "table.csv"
    file.write_text("\n".join([header, *rows]), encoding="utf-8")
    assert {v.prompt for v in attach_prompts(videos, file, PairingOptions(**options))} == {"new"}
    assert WARNING not in caplog.text
