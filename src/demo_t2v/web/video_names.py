"""Name the videos of a request, so that the names fit them and show that they belong together."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from demo_t2v.inference.outputs import OutputFolder, iter_file_names
from demo_t2v.inference.records import VideoRecord, is_same_video
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import parse_prompt
from demo_t2v.web.motion_suggestions import remove_actions

FIGURE_EXTENSION: Final = ".webp"
"""A figure has its video's name, so a dataset treats the figure as a thumbnail, not as a clip."""
_MAX_CONTENT_CHARS: Final = 32
"""Leaves room for the motion prompt in a file name."""


def describe_video(prompt: str, motion: str | None, strength: float, grammar: str | None) -> str:
    """Return the words of a video's file name. A motion prompt replaces the prompt's action.

    `grammar` names the model's caption grammar. Without one, the action cannot be removed.
    """
    if not motion or motion == prompt or strength == 0:
        return prompt
    content = parse_prompt(prompt)
    if grammar and content.motions and content.subject and content.subject.known:
        prompt = remove_actions(get_grammar(grammar), prompt)
    return f"{textwrap.shorten(prompt, _MAX_CONTENT_CHARS, placeholder='')} {motion}"


def name_videos(
    folder: OutputFolder, videos: Sequence[VideoRecord], grammar: str | None
) -> list[str]:
    """Return a file name for each video. If one name needs a suffix, all names get that suffix."""
    files, stored = folder.list_files(), folder.read_records()

    def is_available(video: VideoRecord, name: str) -> bool:
        holder = stored.get(name, {})
        if name in files:
            return is_same_video(video, holder) and folder.hash_file(name) == holder.get("sha256")
        # The figure of a deleted video would seem to belong to the new one.
        return Path(name).stem + FIGURE_EXTENSION not in files or is_same_video(video, holder)

    def describe(video: VideoRecord) -> VideoRecord:
        strength = video.get("settings", {}).get("motion_strength", 1)
        words = describe_video(video.get("prompt", ""), video.get("motion"), strength, grammar)
        return {**video, "prompt": words}

    def iter_names(video: VideoRecord) -> Iterator[str]:
        return iter_file_names(
            describe(video), lambda name: describe(stored[name]) if name in stored else None
        )

    plain = [next(iter_names(video)) for video in videos]
    taken = (pair for pair in zip(videos, plain, strict=True) if not is_available(*pair))
    first, first_name = next(taken, (videos[0], plain[0]))
    has_rows = len({video.get("motion") for video in videos}) > 1
    candidates = iter_names(first)
    while True:
        suffix = next(candidates).removeprefix(Path(first_name).stem)
        if has_rows and "-motion-prompt-" in suffix:  # describes only one row of a grid
            continue
        names = [  # each repeat of a prompt has its own seed
            Path(name).stem + suffix.replace(f"-seed-{first['seed']}", f"-seed-{video['seed']}")
            for video, name in zip(videos, plain, strict=True)
        ]
        if all(map(is_available, videos, names)):
            return names
