"""Another text file next to a prompt file may list video names, or only more prompts."""

import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.pairing import pair_videos
from demo_t2v.data.video.paths import find_video

PROMPTS = ["A kite rises.", "a boat drifts", "a tram turns", "a leaf falls"]
BY_NAME = {f"{prompt}.mp4": prompt for prompt in PROMPTS}


@pytest.fixture(params=["training", "scoring"])
def pair(request, tmp_path):
    """Return a function that writes empty videos and lists, and pairs them with `prompts`."""

    def run(videos, prompts, file="prompts.txt", **lists):
        folder = tmp_path / "videos"
        folder.mkdir(exist_ok=True)
        for video in videos:
            (folder / video).touch()
        for name, lines in {file: prompts, **{f"{k}.txt": v for k, v in lists.items()}}.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text("\n".join(lines), encoding="utf-8")
        warn_once.cache_clear()
        clips = [*videos] if request.param == "scoring" else None
        pairing = pair_videos(folder, tmp_path / file, clips=clips)
        return {find_video(folder, found.key).name: found.captions[0] for found in pairing.pairs}

    return run


@pytest.mark.parametrize(
    "other",
    [
        PROMPTS[::-1],
        PROMPTS[:1],
        [PROMPTS[2], "a fox digs", "a hen pecks", "a bee lands"],
        [*PROMPTS, "a fox digs"],
        [prompt.upper() for prompt in PROMPTS[::-1]],
    ],
)
def test_a_list_that_matches_only_through_prompts_is_ignored(pair, caplog, other):
    assert pair(BY_NAME, PROMPTS, other=other) == BY_NAME
    assert not caplog.messages


def test_a_longer_list_is_ignored_if_most_videos_are_named_after_the_prompts(pair):
    paired = pair(BY_NAME, PROMPTS[:3], everything=PROMPTS)
    assert paired == {f"{prompt}.mp4": prompt for prompt in PROMPTS[:3]}


def test_a_longer_list_with_extensions_is_still_refused(pair):
    with pytest.raises(ClipError, match=r"videos.txt lists 4 videos, but .*prompts.txt has 3 "):
        pair(BY_NAME, PROMPTS[:3], my_videos=[*BY_NAME])


def test_a_longer_list_is_still_refused_if_few_captions_equal_a_name(pair):
    with pytest.raises(ClipError, match="lists 3 videos"):
        pair(["cat.mp4", "a.mp4", "b.mp4"], ["cat", "a dog"], names=["cat", "a", "b"])


def test_a_missing_caption_is_refused_if_the_names_start_with_class_labels(pair):
    names = ["cat_0", "cat_1", "dog_0", "dog_1"]
    with pytest.raises(ClipError, match="lists 4 videos"):
        pair([f"{name}.mp4" for name in names], ["cat", "cat", "dog"], names=names)


@pytest.mark.parametrize(
    "captions",
    [
        {"cat_1": "cat", "cat_2": "a black cat", "dog_1": "dog"},
        {"a-woman-walks-on-the-beach-12": "A woman walks on the beach at sunset.", "b": "A dog."},
        {"a-cat": "A cat.", "b": "a cat"},
    ],
)
def test_names_that_resemble_the_captions_pair_silently(pair, caplog, captions):
    expected = {f"{name}.mp4": caption for name, caption in captions.items()}
    assert pair(expected, captions.values(), names=captions) == expected
    assert not caplog.messages


@pytest.mark.parametrize("suffix", ["", ".mp4"])
def test_video_names_pair_silently_even_if_a_caption_equals_one(pair, caplog, suffix):
    videos = ["cat.mp4", "cat2.mp4", "dog.mp4"]
    names = [name + suffix for name in ("cat", "cat2", "dog")]
    paired = pair(videos, ["cat", "cat", "dog"], names=names)
    assert paired == {"cat.mp4": "cat", "cat2.mp4": "cat", "dog.mp4": "dog"}
    assert not caplog.messages


def test_names_with_extensions_override_the_prompts_in_them_silently(pair, caplog):
    paired = pair(["cat.mp4", "dog.mp4"], ["cat", "dog"], names=["dog.mp4", "cat.mp4"])
    assert paired == {"dog.mp4": "cat", "cat.mp4": "dog"}
    assert not caplog.messages


def test_the_refusal_of_another_datasets_list_has_advice_that_works(pair):
    samples, names = ["001.mp4", "002.mp4"], ["003.mp4", "001.mp4", "002.mp4"]
    advice = "If names.txt belongs to other videos, move prompts.txt to another folder"
    with pytest.raises(ClipError, match=advice):
        pair(samples, PROMPTS[:2], names=names)
    assert pair(samples, PROMPTS[:2], "moved/prompts.txt") == dict(
        zip(samples, PROMPTS[:2], strict=True)
    )


@pytest.mark.parametrize(
    "name", ["sorted_video_prompts", "video_captions", "text_to_video", "videocrafter"]
)
def test_prompts_of_videos_are_ignored_silently(pair, caplog, name):
    assert pair(BY_NAME, PROMPTS, **{name: sorted(PROMPTS)}) == BY_NAME
    assert not caplog.messages


def test_the_list_of_another_split_is_ignored_silently(pair, caplog):
    assert pair(BY_NAME, PROMPTS, train_videos=[*BY_NAME], val_videos=PROMPTS[:1]) == BY_NAME
    assert not caplog.messages


def test_a_list_that_contradicts_the_prompts_in_the_names_is_refused(pair):
    with pytest.raises(ClipError, match=r"other\.txt .*--captions"):
        pair(BY_NAME, PROMPTS[:2], other=PROMPTS[2:])
    paired = pair(BY_NAME, PROMPTS[:2], "moved/prompts.txt")
    assert paired == {f"{prompt}.mp4": prompt for prompt in PROMPTS[:2]}


@pytest.mark.parametrize("name", ["train_videos", "VideoList", "clips"])
def test_a_list_of_videos_that_could_hold_prompts_needs_extensions(pair, name):
    videos = ["1.mp4", "2.mp4", "3.mp4"]
    with pytest.raises(ClipError, match="add their extensions"):
        pair(videos, "312", **{name: "123"})
    assert pair(videos, "312", **{name: videos}) == {"1.mp4": "3", "2.mp4": "1", "3.mp4": "2"}
