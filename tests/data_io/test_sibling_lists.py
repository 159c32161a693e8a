"""Another text file next to a prompt file may list video names, or only more prompts."""

import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.pairing import pair_videos
from demo_t2v.data.video.paths import find_video

PROMPTS = ["A kite rises.", "a boat drifts", "a tram turns", "a leaf falls"]
FILES = [f"{prompt}.mp4" for prompt in PROMPTS]
VIDEO_LISTS = ("train_videos", "VideoList", "clips")
PROMPT_LISTS = ("sorted_video_prompts", "video_captions", "text_to_video", "videocrafter")

# The names of the videos, their prompts in the same order, and the other lists.
PAIRED = {
    "reversed prompts": (PROMPTS, PROMPTS, {"other": PROMPTS[::-1]}),
    "fewer prompts": (PROMPTS, PROMPTS, {"other": PROMPTS[:1]}),
    "more prompts": (PROMPTS, PROMPTS, {"other": [*PROMPTS, "a fox digs"]}),
    "one shared prompt": (PROMPTS, PROMPTS, {"other": [PROMPTS[2], "a fox", "a hen", "a bee"]}),
    "uppercase prompts": (PROMPTS, PROMPTS, {"other": [*map(str.upper, PROMPTS[::-1])]}),
    "prompts for most videos": (PROMPTS, PROMPTS[:3], {"everything": PROMPTS}),
    "another split": (PROMPTS, PROMPTS, {"train_videos": FILES, "val_videos": PROMPTS[:1]}),
    **{name: (PROMPTS, PROMPTS, {name: sorted(PROMPTS)}) for name in PROMPT_LISTS},
    **{
        f"names like the captions {number}": (names, captions, {"names": names})
        for number, (names, captions) in enumerate(
            [
                (["cat_1", "cat_2", "dog_1"], ["cat", "a black cat", "dog"]),
                (["a-woman-walks-on-the-beach-12", "b"], ["A woman walks on the beach at 6.", "A"]),
                (["a-cat", "b"], ["A cat.", "a cat"]),
                (["cat", "cat2", "dog"], ["cat", "cat", "dog"]),
            ]
        )
    },
    "files like the captions": (
        ["cat", "cat2", "dog"],
        ["cat", "cat", "dog"],
        {"names": ["cat.mp4", "cat2.mp4", "dog.mp4"]},
    ),
    "files override names": (["dog", "cat"], ["cat", "dog"], {"names": ["dog.mp4", "cat.mp4"]}),
    **{name: ("123", "312", {name: ["1.mp4", "2.mp4", "3.mp4"]}) for name in VIDEO_LISTS},
}
# The same, with the one other list that the error must name.
REFUSED = {
    "more files than prompts": (PROMPTS, PROMPTS[:3], {"my_videos": FILES}),
    "more names than captions": (["cat", "a", "b"], ["cat", "a dog"], {"names": ["cat", "a", "b"]}),
    "names with class labels": (
        ["cat_0", "cat_1", "dog_0", "dog_1"],
        ["cat", "cat", "dog"],
        {"names": ["cat_0", "cat_1", "dog_0", "dog_1"]},
    ),
    **{name: ("123", "312", {name: "123"}) for name in VIDEO_LISTS},
}
UNRELATED = {
    "another dataset": (["001", "002"], PROMPTS[:2], {"names": ["003.mp4", "001.mp4", "002.mp4"]}),
    "contradicts the names": (PROMPTS, PROMPTS[:2], {"other": PROMPTS[2:]}),
}


@pytest.fixture(params=["training", "scoring"])
def pair(request, tmp_path):
    """Return a function that writes empty videos and lists, and maps each name to its prompt."""

    def run(names, prompts, lists, file="prompts"):
        folder, videos = tmp_path / "videos", [f"{name}.mp4" for name in names]
        folder.mkdir(exist_ok=True)
        for video in videos:
            (folder / video).touch()
        for name, lines in {file: prompts, **lists}.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / f"{name}.txt").write_text("\n".join(lines), encoding="utf-8")
        warn_once.cache_clear()
        clips = videos if request.param == "scoring" else None
        pairing = pair_videos(folder, tmp_path / f"{file}.txt", clips=clips)
        return {find_video(folder, found.key).stem: found.captions[0] for found in pairing.pairs}

    return run


@pytest.mark.parametrize(("names", "prompts", "lists"), PAIRED.values(), ids=PAIRED)
def test_videos_get_their_prompts_silently(pair, caplog, names, prompts, lists):
    assert pair(names, prompts, lists) == dict(zip(names, prompts, strict=False))
    assert not caplog.messages


@pytest.mark.parametrize(
    ("names", "prompts", "lists"), (REFUSED | UNRELATED).values(), ids=REFUSED | UNRELATED
)
def test_list_that_does_not_fit_is_refused(pair, names, prompts, lists):
    with pytest.raises(ClipError) as refusal:
        pair(names, prompts, lists)
    for word in (*(f"{name}.txt" for name in lists), "prompts.txt", "--captions"):
        assert word in str(refusal.value)


@pytest.mark.parametrize(("names", "prompts", "lists"), UNRELATED.values(), ids=UNRELATED)
def test_prompts_can_move_away_from_an_unrelated_list(pair, names, prompts, lists):
    assert pair(names, prompts, lists, "moved/prompts") == dict(zip(names, prompts, strict=False))
