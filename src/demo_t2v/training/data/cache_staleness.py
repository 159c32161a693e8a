"""Decide which files of a feature cache must be encoded, and why.

The numbered rules are in the docstring of `feature_cache`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import format_examples
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.cache_files import (
    get_feature_path,
    list_chunk_files,
    read_clips,
    read_metadata,
    retry_if_deleted,
)
from demo_t2v.training.data.cache_inputs import SavedChecks, TrackedInput
from demo_t2v.training.data.cache_metadata import ChunkMetadata, RowVersions
from demo_t2v.training.data.chunk_encoder import (
    ChunkEncoder,
)
from demo_t2v.training.data.chunks import TIME_RANGES, ShardChunks, compute_cache_key, open_chunks
from demo_t2v.training.data.features import list_required_features
from demo_t2v.training.data.range_changes import CUT_EVIDENCE_READER, AnsweredTable
from demo_t2v.training.data.upgrades import (
    MisreadVideoFinder,
    fill_in_inputs,
    list_former_cache_keys,
)
from demo_t2v.training.data.video_versions import (
    VideoChangeDetector,
    list_changed_inputs,
)
from demo_t2v.training.networks import check_config


@dataclass(frozen=True)
class Staleness:
    """What must be encoded for one chunk, and why."""

    features: Sequence[str]
    """The features whose files are missing or out of date. Empty if the chunk is complete."""
    changes: Sequence[str] = ()
    """What changed, as shown to the user: videos, inputs, "captions" or "paths". Empty if files
    are only missing."""


class CacheChecker:
    """Compares the files in a run's `latents` folder with its dataset and models.

    `is_checked` tells the chunks whose videos and inputs are already known to be unchanged. Raises
    ConfigError if the folder was built from different clips or models.
    """

    def __init__(
        self, config: DenoiserTrainConfig, is_checked: Callable[[int], bool] = lambda _: False
    ) -> None:
        if config.latents is None:
            raise ConfigError("`latents` is not set. Set it to a folder for the feature cache.")
        check_config(config)
        if config.encode_in_step:
            raise ConfigError(
                "`encode_in_step` cannot be combined with `latents`, which precomputes the "
                "features. Remove one of them."
            )
        self.folder = config.latents
        self._is_checked = is_checked
        self.chunks = open_chunks(config)
        self.features = {feature.name: feature for feature in list_required_features(config)}
        key = compute_cache_key(config, self.chunks)
        self.made_by = {name: self._hash_settings(key, name) for name in self.features}
        """For each feature, the value of `ChunkMetadata.made_by` that its files must have."""
        self._former_hashes = {
            self._hash_settings(former_key, name): self.made_by[name]
            for former_key in set(list_former_cache_keys(config, self.chunks)) - {key}
            for name in self.features
        }
        self.videos = VideoChangeDetector(self.chunks)
        self._misread = MisreadVideoFinder(self.folder, self.chunks)
        self._answered = AnsweredTable.open(config.datasets[0], self.chunks.videos)
        self.stale_chunks: dict[int, Staleness] = {}
        """The chunks that needed encoding when this checker was created, by number."""
        for number in range(len(self.chunks)):
            staleness = self.explain_staleness(number)
            if staleness.features:
                self.stale_chunks[number] = staleness

    @retry_if_deleted
    def explain_staleness(self, number: int) -> Staleness:
        """Return the features of a chunk that must be encoded, and the changes that caused this.

        Raises ConfigError if a file is unreadable, or belongs to other settings or another dataset.
        """
        # Rules 1 and 2: read the files that exist.
        stored = {
            name: self.read_metadata(number, name)
            for name in self.features
            if get_feature_path(self.folder, number, name).exists()
        }
        if not stored or self._is_checked(number):
            for name, metadata in stored.items():
                self._check_settings(number, name, metadata)
            return Staleness([name for name in self.features if name not in stored])

        saved_checks = SavedChecks(self.folder, number)
        rows = self.chunks.read_row_versions(number)
        clips = stored["tokens"].clips if "tokens" in stored else None
        cached = clips.videos if clips else ()
        inputs = self.chunks.list_inputs(number, cached)
        stored = fill_in_inputs(self.chunks, number, stored, rows, inputs, saved_checks)

        # Rules 3 to 8: compare each file with the settings and with the chunk's own rows.
        changes: list[str] = []
        valid = {}
        for name, metadata in stored.items():
            self._check_settings(number, name, metadata)
            row_changes = self._list_row_changes(number, name, metadata, rows, saved_checks)
            if row_changes := row_changes + self._misread.list_misread(number, metadata, cached):
                changes += row_changes
            else:
                valid[name] = metadata

        # Rule 9: compare the remaining files with the other inputs.
        changed_inputs = []
        for metadata in valid.values():
            changed = list_changed_inputs(inputs, metadata, saved_checks)
            if changed == [TIME_RANGES] and self._keeps_frames(
                number, metadata, cached, saved_checks
            ):
                continue
            changed_inputs += changed
        if inputs or self._answered or len(self.chunks) > 1:  # a few videos are quick to hash again
            saved_checks.save()
        if changed_inputs:  # the clips may now be in another order, so no file can stay
            return Staleness(list(self.features), changes + changed_inputs)

        # Rule 10: all features of a clip must come from the same frames.
        frame_features = [name for name, item in self.features.items() if not item.of_caption]
        mismatched, videos = self._misread.list_mismatched(number, valid, frame_features)
        missing_or_changed = [name for name in self.features if name not in valid]
        return Staleness(missing_or_changed + mismatched, changes + videos)

    def read_metadata(self, number: int, name: str) -> ChunkMetadata:
        """Read the metadata of one feature of a chunk, accepting former hashes of the settings."""
        return read_metadata(get_feature_path(self.folder, number, name), self._former_hashes)

    @retry_if_deleted
    def list_files_of_other_clips(
        self, number: int, names: Sequence[str], chunk: ChunkEncoder
    ) -> list[Path]:
        """List all files of a chunk, with `tokens` last, if they hold other clips than `chunk`.

        This is rule 11, which can be applied only after the features `names` have been computed.
        The replacement for an unusable row depends on the whole table, so it can change although
        the chunk's own rows do not. The list includes features that this run does not use.
        """
        tokens = get_feature_path(self.folder, number, "tokens")
        files = list_chunk_files(self.folder, number)
        if tokens in files:
            files.remove(tokens)
            files.append(tokens)
        if not tokens.exists():  # nothing records which replacements the other files hold
            return files if chunk.has_replacements else []
        cached = read_clips(self.folder, number)
        has_videos = any(cached.videos)
        if "tokens" in names or cached.captions == chunk.captions:
            return files if has_videos and cached.videos != chunk.videos else []
        if has_videos and self.chunks.videos is not None:
            return files
        raise ConfigError(
            f"{tokens} no longer matches the dataset because videos were added or removed. "
            f"{self._suggest_new_cache()}"
        )

    @retry_if_deleted
    def check_cached_videos_exist(self, numbers: Sequence[int]) -> None:
        """Raise ConfigError if an otherwise unchanged chunk needs a feature of a deleted video."""
        if missing := self.videos.list_missing_videos(self._iter_kept_videos(numbers)):
            raise ConfigError(
                f"This run needs a feature that {self.folder} lacks, but these cached videos no "
                f"longer exist: {format_examples(missing)}. Restore them, or remove their rows "
                "from the caption table."
            )

    def _iter_kept_videos(self, numbers: Sequence[int]) -> Iterator[str]:
        """Yield the recorded videos of the chunks whose tokens and latents are up to date."""
        for number in numbers:
            if not get_feature_path(self.folder, number, "tokens").exists():
                continue
            stale = self.explain_staleness(number).features
            if "tokens" not in stale and "latents" not in stale:
                yield from (video for video in read_clips(self.folder, number).videos if video)

    def _hash_settings(self, cache_key: str, name: str) -> str:
        return compute_short_hash(f"{cache_key} {self.features[name].depends_on}")

    def _check_settings(self, number: int, name: str, metadata: ChunkMetadata) -> None:
        """Raise ConfigError if a file was computed with other clip settings or models."""
        if metadata.made_by != self.made_by[name]:
            raise ConfigError(self._describe_mismatch(number, name))

    def _list_row_changes(
        self,
        number: int,
        name: str,
        metadata: ChunkMetadata,
        rows: RowVersions | None,
        saved_checks: SavedChecks,
    ) -> list[str]:
        """List the changes to the videos and captions since a feature's file was written.

        Raises ConfigError if the file is from another dataset.
        """
        if rows is None:
            return []
        changes = self.videos.list_changes(
            rows, metadata, self.features[name].of_caption, saved_checks
        )
        if changes is None:
            files = get_feature_path(self.folder, number, "*")
            raise ConfigError(
                f"{self._describe_mismatch(number, name)} If you only edited this dataset, moving "
                f"{files} away fixes this chunk."
            )
        return changes

    def _keeps_frames(
        self, number: int, metadata: ChunkMetadata, cached: Sequence[str], saved_checks: SavedChecks
    ) -> bool:
        """Return True if `time_columns` gives the frames that were encoded without the option."""
        table, recorded = self._answered, (metadata.inputs or {}).get(TIME_RANGES)
        if not table or not recorded or metadata.reader_version >= CUT_EVIDENCE_READER:
            return False
        assert not isinstance(self.chunks, ShardChunks)
        rows = self.chunks.get_rows(number)

        def is_recorded(checksum: int) -> bool:
            return TrackedInput.from_value(checksum).stamp == recorded.stamp

        stamp = f"{recorded.stamp} {table.source.compute_range_checksum(rows)}"
        return saved_checks.get_or_compute(
            "same frames", stamp, lambda: table.keeps_frames(rows, is_recorded, rows, {*cached})
        )

    def _describe_mismatch(self, number: int, name: str) -> str:
        file = get_feature_path(self.folder, number, name)
        return (
            f"{file} was computed from different clips, clip settings (such as `num_frames` or "
            f"`resolution`) or models. {self._suggest_new_cache()}"
        )

    def _suggest_new_cache(self) -> str:
        """Explain how to replace the cache. The folder may also hold the user's own files."""
        own_name = rf"\d{{5,}}\.({'|'.join(self.made_by)})\.safetensors|\.\d{{5,}}\.checked-.*"
        if all(re.fullmatch(own_name, path.name) for path in self.folder.iterdir()):
            return f"Delete {self.folder} or set `latents` to another folder."
        return "Set `latents` to another folder."
