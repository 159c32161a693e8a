"""Config schemas for `train_dataset`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Discriminator, Field, Tag, ValidationInfo

from demo_t2v.config import StrictConfig
from demo_t2v.config.field_types import ExpandedPath, UntypedMapping
from demo_t2v.core.limits import MAX_CLIP_FPS, MAX_CLIP_FRAMES, MAX_CLIPS, MAX_THREADS
from demo_t2v.synthetic.dataset import get_dataset


def _check_emphasis_names(emphasis: dict[str, int]) -> dict[str, int]:
    sprites = get_dataset("sprites")
    known = *sprites.characters, *sprites.actions
    for name in emphasis:
        if name not in known:
            raise ValueError(f"Unknown object or motion {name!r}. Choose from: {', '.join(known)}.")
    return emphasis


def _check_character_names(names: tuple[str, ...]) -> tuple[str, ...]:
    known = get_dataset("toys").characters
    for name in names:
        if name not in known:
            raise ValueError(f"Unknown character {name!r}. Choose from: {', '.join(known)}.")
    return names


class DatasetConfig(StrictConfig):
    """Options common to every dataset of captioned clips."""

    data_seed: int = Field(0, ge=0)
    """Seed for clip starts, caption choices, synthetic clips and the order of shards."""
    weight: Annotated[float, Field(gt=0)] = 1.0
    """Relative sampling weight when several datasets are mixed."""


class SpritesDatasetConfig(DatasetConfig):
    """The synthetic `sprites` dataset, rendered on the fly."""

    type: Literal["sprites"]
    clips: Annotated[int, Field(ge=1, le=MAX_CLIPS)] = 16_000
    """Number of distinct clips."""
    emphasis: Annotated[
        dict[str, Annotated[int, Field(ge=1, le=MAX_CLIPS)]], AfterValidator(_check_emphasis_names)
    ] = Field(default_factory=dict)
    """Relative frequency of objects and motions, by name; 1 if unlisted."""
    poses: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Fraction of clips that show a static object, usually at a random angle."""


def _require_decomposed(value: float | None, info: ValidationInfo) -> float | None:
    if value and not info.data.get("decomposed"):
        raise ValueError("This key requires `decomposed: true`.")
    return value


class ToysDatasetConfig(DatasetConfig):
    """The synthetic `toys` dataset of animated characters, rendered on the fly."""

    type: Literal["toys"]
    clips: Annotated[int, Field(ge=1, le=MAX_CLIPS)] = 16_000
    """Number of distinct clips."""
    figures: Annotated[tuple[str, ...], AfterValidator(_check_character_names)] = ()
    """Characters to include. Defaults to all."""
    small_pictures: bool = False
    """Render the latents directly instead of encoding frames.

    These latents are the low-resolution images that the VAE of the `toys` recipe is trained on."""
    decomposed: bool = False
    """Describe the true motion only in the motion prompt. Use with `p_motion_phrase: 1`.

    Each caption gets a random action or no action. If the prompts do not specify a scene, the scene
    is chosen at random."""
    balanced: Annotated[bool, AfterValidator(_require_decomposed)] = False
    """Oversample timelines, jumps and left-facing poses. Requires `decomposed`.

    `p_motion_off` then applies only to clips with one action that is at normal speed and does not
    go left."""
    p_open_scene: Annotated[
        float | None, Field(gt=0, le=1), AfterValidator(_require_decomposed)
    ] = None
    """Fraction of captions without a scene; 0.3 if unset. Requires `decomposed`.

    The scene of these clips is random, so they may add gradient noise."""


class VideoDatasetConfig(DatasetConfig):
    """Options for datasets that sample clips from videos."""

    sample_fps: Annotated[float, Field(gt=0, le=MAX_CLIP_FPS)] = 3.0
    """Frame rate at which clips are sampled. Short videos get a higher rate."""
    repeat_frames: bool = False
    """Repeat frames of videos with fewer than `num_frames` frames, instead of skipping them.

    The repeats are uneven, and the last frame appears only once."""


class StoredDatasetConfig(VideoDatasetConfig):
    """Options for datasets of captioned videos on disk, which may include unusable videos."""

    max_bad_share: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Fail if more than this fraction of the videos is unusable. Each time range counts separately,
    and missing files are not counted."""


class FileDatasetConfig(StoredDatasetConfig):
    """Options for datasets of video and image files. An image is treated as a single-frame clip."""

    aspect_ratio_buckets: bool = False
    """Batch videos by aspect ratio instead of cropping them to a square. A frame has at most the
    square's pixel count."""
    frame_buckets: tuple[Annotated[int, Field(ge=1, le=MAX_CLIP_FRAMES)], ...] = ()
    """Clip lengths in addition to `num_frames`. Each video uses the longest that it fills at
    `sample_fps`."""
    split_videos: bool | None = None
    """Split videos longer than two clips, so that each epoch covers them whole. Default: true for
    `folder`, false for `webvid`."""
    time_columns: str | None = None
    """Columns with each row's time range: `START,END:UNIT`, `START+LENGTH:UNIT` or `RANGES:UNIT`,
    in `s`, `ms`, `us` or `frames`. `none` uses whole videos. Default: columns with known names."""


def _check_caption(caption: str) -> str:
    if not caption.strip():
        raise ValueError("The caption is empty. Describe the clips, or remove the option.")
    return caption.strip()


class FolderDatasetConfig(FileDatasetConfig):
    """A folder of captioned videos."""

    type: Literal["folder"]
    folder: ExpandedPath
    """Folder to search recursively for videos and captions."""
    captions: ExpandedPath | None = None
    """Caption table to use if the folder has several. Looked up in `folder` first."""
    path_column: str | None = None
    """Column with the video paths. Detected by default."""
    caption_column: str | None = None
    """Column with the captions. Detected by default."""
    caption: Annotated[str, AfterValidator(_check_caption)] | None = None
    """Caption for the clips that have none."""

    @property
    def caption_source(self) -> Path:
        """The caption file, or `folder` if no caption file is configured."""
        if self.captions is None:
            return self.folder
        inside = self.folder / self.captions
        return inside if inside.is_file() else self.captions


class WebvidDatasetConfig(FileDatasetConfig):
    """A dataset made up of a caption CSV and a video folder, in WebVid-10M layout by default."""

    type: Literal["webvid"]
    csv_path: ExpandedPath
    """The caption CSV."""
    video_dir: ExpandedPath
    """Folder that contains the videos."""
    path_column: str = "videoid"
    """Column with paths relative to `video_dir`, with or without `.mp4`. `a/b` joins two columns.
    Detected if `videoid` names no files."""
    caption_column: str = "name"
    """Column with the captions. Detected if there is no `name` column."""


class ShardsDatasetConfig(StoredDatasetConfig):
    """A folder of WebDataset tar files, such as those written by `demo-t2v data shards`."""

    type: Literal["shards"]
    folder: ExpandedPath
    """Folder that contains the tar files."""
    threads: Annotated[int, Field(ge=1, le=MAX_THREADS)] = 1
    """Number of clips to decode in parallel."""


class DecodedDatasetConfig(VideoDatasetConfig):
    """Frames pre-decoded at the training resolution by `demo-t2v train --from-scratch`."""

    type: Literal["decoded"]
    folder: ExpandedPath
    """The `clips` folder of the run."""


def _check_class_path(source: str) -> str:
    if not re.fullmatch(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", source):
        raise ValueError("Expected the form package.module:Name.")
    return source


class CustomDatasetConfig(VideoDatasetConfig):
    """A user-defined dataset class (see docs/datasets.md)."""

    type: Literal["custom"]
    source: Annotated[str, Field(alias="class"), AfterValidator(_check_class_path)]
    """Import path, as `package.module:Name`. The class is called with `sampling` and `args`."""
    args: UntypedMapping = Field(default_factory=dict)
    """Keyword arguments for the class."""


AnyDataset = Annotated[
    SpritesDatasetConfig
    | ToysDatasetConfig
    | FolderDatasetConfig
    | WebvidDatasetConfig
    | ShardsDatasetConfig
    | CustomDatasetConfig
    | DecodedDatasetConfig,
    Field(discriminator="type"),
]


OneOrMoreDatasets = Annotated[
    Annotated[AnyDataset, Tag("one")]
    | Annotated[tuple[AnyDataset, ...], Field(min_length=1), Tag("several")],
    Discriminator(lambda value: "several" if isinstance(value, (list, tuple)) else "one"),
]
