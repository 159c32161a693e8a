"""Dataset commands: `demo-t2v data sprites`, `shards` and `encode`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from demo_t2v.cli.errors import advise_on_device_errors
from demo_t2v.cli.options import TimeColumnsOption, drop_none
from demo_t2v.cli.progress import progress_bar
from demo_t2v.config.metavars import OverridesMetavar, PathMetavar
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.host_resources import check_frames_fit
from demo_t2v.core.limits import MAX_CLIP_FPS, MAX_CLIP_FRAMES, MAX_CLIPS, MAX_RESOLUTION
from demo_t2v.core.messages import format_count, format_examples, silence_library_logs
from demo_t2v.core.path_checks import path_exists

if TYPE_CHECKING:
    from demo_t2v.data.clips import CaptionedClip

data = typer.Typer(no_args_is_help=True, help="Create and preprocess training data.")
_REQUIRED: Any = ...  # marks a required Typer option that follows an optional one


@data.command()
def sprites(
    clips: Annotated[int, typer.Option(min=1, max=MAX_CLIPS, help="Number of clips.")],
    out: Annotated[
        Path,
        typer.Option(
            metavar=PathMetavar("DIR"), help="Output folder for captions.csv and videos/."
        ),
    ],
    seed: Annotated[int | None, typer.Option(min=0, help="Random seed. Default: 0.")] = None,
    resolution: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_RESOLUTION, help="Height and width in pixels. Default: 64."),
    ] = None,
    frames: Annotated[
        int | None, typer.Option(min=1, max=MAX_CLIP_FRAMES, help="Frames per clip. Default: 16.")
    ] = None,
    fps: Annotated[
        int | None, typer.Option(min=1, max=MAX_CLIP_FPS, help="Frame rate. Default: 3.")
    ] = None,
) -> None:
    """Render the synthetic sprites dataset as MP4 files with a caption CSV.

    Existing videos and edited captions are kept.
    """
    from demo_t2v.synthetic.sprites.export import write_sprite_dataset

    check_frames_fit(frames or 16, resolution or 64, "--resolution or --frames", copies=3)
    options = drop_none(seed=seed, resolution=resolution, frames=frames, fps=fps)
    with progress_bar("clips", clips) as bar:
        captions = write_sprite_dataset(out, clips, **options, on_clip=bar.advance)
    typer.echo(captions)


@data.command()
def shards(
    csv: Annotated[
        Path | None,
        typer.Option(
            "--csv",
            "--captions",
            metavar=PathMetavar("FILE"),
            help="Caption table. Default: the captions in --videos.",
        ),
    ] = None,
    videos: Annotated[
        Path, typer.Option(metavar=PathMetavar("DIR"), help="Folder that contains the videos.")
    ] = _REQUIRED,
    out: Annotated[
        Path, typer.Option(metavar=PathMetavar("DIR"), help="Output folder. Must not exist yet.")
    ] = _REQUIRED,
    path_column: Annotated[
        str | None, typer.Option(help="Video path column. Default: detected.")
    ] = None,
    caption_column: Annotated[
        str | None, typer.Option(help="Caption column. Default: detected.")
    ] = None,
    time_columns: TimeColumnsOption = None,
    max_bad_share: Annotated[
        float | None,
        typer.Option(
            help="Maximum fraction of rows that cannot be packed, not counting missing videos. "
            "Corrupt videos are packed as they are. Default: 0.1."
        ),
    ] = None,
    megabytes: Annotated[float | None, typer.Option(help="Shard size in MB. Default: 64.")] = None,
    seed: Annotated[int | None, typer.Option(min=0, help="Shuffle seed. Default: 0.")] = None,
) -> None:
    """Shuffle videos and captions and pack them into WebDataset shards.

    Videos are not re-encoded. A row with a time range stores only that part of its video.
    """
    from demo_t2v.data.clips import VideoClips
    from demo_t2v.data.clips.shards import check_shard_options, write_shards
    from demo_t2v.data.clips.summary import format_summary, sample_row_counts
    from demo_t2v.data.clips.video_clips import MISSING_REASON

    columns: dict[str, Any] = {}
    if path_column or caption_column:  # detect the other column instead of using WebVid's
        columns = {"path_column": path_column, "caption_column": caption_column}
    if csv and not path_exists(csv) and path_exists(videos / csv):  # as in `train --captions`
        csv = videos / csv
    options = drop_none(time_columns=time_columns, max_bad_share=max_bad_share)
    # The clip length is chosen later, so no video counts as too short.
    source = VideoClips(csv or videos, videos, repeat_frames=True, **columns, **options)
    check_shard_options(out, **drop_none(megabytes=megabytes))
    typer.echo(source.pairing, err=True)
    with progress_bar("checking the videos", None):
        summary = format_summary(source, sample_row_counts(source, held_out=None))
    typer.echo(f"{source.bad.where}: {summary}", err=True)
    with progress_bar("writing the shards", None):
        written = write_shards(source, out, **drop_none(megabytes=megabytes, seed=seed))
    reasons = source.bad.reasons
    missing = [key for key, reason in reasons.items() if reason == MISSING_REASON]
    if len(missing) > 100:  # a partial download of WebVid lacks millions
        _print_skipped([f"{len(missing):,} missing videos: {format_examples(missing)}"])
        reasons = {key: reason for key, reason in reasons.items() if reason != MISSING_REASON}
    _print_skipped([f"{key}: {reason}" for key, reason in reasons.items()])
    unreadable = [
        source.get_display_name(row)
        for row, check in source.checks.items()
        if check.problem and not check.is_missing and source.get_clip_name(row) not in reasons
    ]
    if unreadable:
        names = format_examples([*dict.fromkeys(unreadable)])
        typer.echo(
            f"These corrupt videos were packed, but training cannot use them: {names}", err=True
        )
    typer.echo(format_count(written, source.row_noun), err=True)
    typer.echo(out)


@data.command()
def encode(
    config: Annotated[
        Path, typer.Option(metavar=PathMetavar("FILE"), help="Denoiser training config (YAML).")
    ],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(metavar=OverridesMetavar("[KEY=VALUE]..."), show_default=False),
    ] = None,
    time_columns: TimeColumnsOption = None,
) -> None:
    """Precompute the features of the training clips and cache them in the `latents` folder.

    An interrupted run resumes where it stopped. Several processes can run in parallel.
    """
    with progress_bar("starting", None):
        from demo_t2v.training.config import DenoiserTrainConfig, resolve_models
        from demo_t2v.training.settings import format_override, load_run

        flag = [format_override("train_dataset.time_columns", time_columns)] if time_columns else []
        settings = resolve_models(load_run(config, [*(overrides or []), *flag]).config)
        if not isinstance(settings, DenoiserTrainConfig):
            raise ConfigError(
                f"`demo-t2v data encode` supports only denoiser training configs, but {config} "
                "configures a different task."
            )
        from demo_t2v.training.data.feature_cache import cache_clip_features
        from demo_t2v.training.disk_space import name_backups_if_disk_is_full

        silence_library_logs()
    skipped: dict[str, None] = {}
    encoded = 0
    with (
        advise_on_device_errors(),
        name_backups_if_disk_is_full([settings.log_dir]),
        progress_bar("encoding the clips", None) as bar,
    ):

        def count(clip: CaptionedClip) -> None:
            nonlocal encoded
            encoded += 1
            skipped.update(dict.fromkeys(clip.skipped))
            bar.update(encoded, f"{encoded:,} done")

        clips = sum(
            len(cache_clip_features(dataset, count)) for dataset in settings.split_by_dataset()
        )
    _print_skipped(list(skipped))
    typer.echo(f"{clips} clips cached ({encoded} newly encoded).", err=True)
    typer.echo(settings.latents)


def _print_skipped(lines: list[str]) -> None:
    for line in lines:
        typer.echo(f"Skipped {line}", err=True)
