"""Configuration of the data sets (`train_dataset`)."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Discriminator, Field, Tag

from demo_t2v.config import StrictConfig
from demo_t2v.config.yaml_text import AnyKeys, ExpandedPath
from demo_t2v.synthetic.sprites.renderer import MOTIONS, THINGS


def _check_names(emphasis: dict[str, int]) -> dict[str, int]:
    known = *THINGS, *MOTIONS
    for name in emphasis:
        if name not in known:
            raise ValueError(f"there is no thing or motion {name!r}; there are {', '.join(known)}")
    return emphasis


def _check_figures(names: tuple[str, ...]) -> tuple[str, ...]:
    from demo_t2v.synthetic.toys.renderer import FIGURES  # for this world alone

    for name in names:
        if name not in FIGURES:
            raise ValueError(f"there is no figure {name!r}; there are {', '.join(FIGURES)}")
    return names


class Dataset(StrictConfig):
    """A source of captioned clips."""

    data_seed: int = Field(0, ge=0)
    """Seed of the clips: where in a video each begins. `seed` is for the weights, the noise and the
    order. For shards this seed sets the order too."""
    weight: Annotated[float, Field(gt=0)] = 1.0
    """Number of samples from this data set relative to the others of a list."""


class SpritesDataset(Dataset):
    """The sprite world, drawn on the fly."""

    type: Literal["sprites"]
    clips: Annotated[int, Field(ge=1)] = 16_000
    """Number of different clips."""
    emphasis: Annotated[dict[str, Annotated[int, Field(ge=1)]], AfterValidator(_check_names)] = (
        Field(default_factory=dict)
    )
    """Relative frequency of a thing or a motion, by its name in `THINGS` or `MOTIONS`; others
    have 1."""
    poses: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Fraction of the clips that show a thing at any angle and without motion."""


class ToysDataset(Dataset):
    """The world of animated figures, drawn on the fly."""

    type: Literal["toys"]
    clips: Annotated[int, Field(ge=1)] = 16_000
    """Number of different clips."""
    figures: Annotated[tuple[str, ...], AfterValidator(_check_figures)] = ()
    """Names of the figures that the clips show; none: all."""
    small_pictures: bool = False
    """The latents are small pictures of the clips, for which the recipe `toys` trains its
    autoencoder. They are drawn, so no frame is encoded."""
    decomposed: bool = False
    """Captions name a random action or none, so that only the motion prompt describes the motion
    (use with `p_motion_phrase: 1`). A scene or direction that the prompts leave open is sampled."""


class VideoDataset(Dataset):
    """Clips cut from videos."""

    sample_fps: Annotated[float, Field(gt=0)] = 3.0
    """Frames of a clip per second of its video."""
    repeat_frames: bool = False
    """Whether a video with fewer frames than a clip repeats them evenly; else it counts as bad."""


class StoredDataset(VideoDataset):
    """Videos with captions on disk, of which some may be bad."""

    max_bad_share: Annotated[float, Field(ge=0, le=1)] = 0.1
    """The training fails when a larger fraction of the videos is bad; missing ones do not count."""


class FileDataset(StoredDataset):
    """Files of videos and pictures; a picture is a clip of one frame."""

    aspect_ratio_buckets: bool = False
    """Keep the edges of wide and portrait videos: clips have about the video's aspect ratio, and at
    most the area of the square. A batch has clips of one size."""
    frame_buckets: tuple[Annotated[int, Field(ge=1)], ...] = ()
    """Other numbers of frames than `num_frames`: a video gets the largest that it fills at
    `sample_fps`. A batch has clips of one length."""
    split_videos: bool | None = None
    """In each epoch, take as many clips from a video of more than two clips' length as show all of
    it; else one clip. None: for `folder` true, for `webvid` false."""


class FolderDataset(FileDataset):
    """A folder of videos with their captions."""

    type: Literal["folder"]
    folder: ExpandedPath
    """Videos, also in folders below it, each with a `.txt` of the same name; or with a table."""


class WebvidDataset(FileDataset):
    """A caption CSV and a folder of videos; the defaults are the layout of WebVid-10M."""

    type: Literal["webvid"]
    csv_path: ExpandedPath
    """Table of the captions."""
    video_dir: ExpandedPath
    """Folder of the videos."""
    path_column: str = "videoid"
    """Column of the path below `video_dir`, with or without `.mp4`; slashes join columns."""
    caption_column: str = "name"
    """Column of the caption."""


class ShardsDataset(StoredDataset):
    """A folder of WebDataset tar files, as `demo-t2v data shards` writes them."""

    type: Literal["shards"]
    folder: ExpandedPath
    """Folder of the tar files."""
    threads: Annotated[int, Field(ge=1)] = 1
    """Clips decoded at a time."""


def _check_class_path(source: str) -> str:
    if not re.fullmatch(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", source):
        raise ValueError("should be package.module:Name")
    return source


class CustomDataset(VideoDataset):
    """A user's data-set class (docs/own_dataset.md)."""

    type: Literal["custom"]
    source: Annotated[str, Field(alias="class"), AfterValidator(_check_class_path)]
    """`package.module:Name`; it is called with `sampling` and the arguments in `args`."""
    args: AnyKeys = Field(default_factory=dict)


AnyDataset = Annotated[
    SpritesDataset | ToysDataset | FolderDataset | WebvidDataset | ShardsDataset | CustomDataset,
    Field(discriminator="type"),
]


OneOrMoreDatasets = Annotated[
    Annotated[AnyDataset, Tag("one")]
    | Annotated[tuple[AnyDataset, ...], Field(min_length=1), Tag("several")],
    Discriminator(lambda given: "several" if isinstance(given, (list, tuple)) else "one"),
]
