"""Give one caption to all clips that have none."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from demo_t2v.data.pairing.finder import VideoFinder
from demo_t2v.data.pairing.pairs import (
    MissingCaptionsError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
)
from demo_t2v.data.pairing.sidecars import (
    JSON_EXTENSIONS,
    TEXT_EXTENSIONS,
    SidecarFinder,
    list_uncaptioned_clips,
    pair_with_sidecars,
)


def apply_default_caption(
    pairing: PairingResult, finder: VideoFinder, caption: str
) -> PairingResult:
    """Add the clips that `pairing` lacks, and give `caption` to each clip that has no caption."""
    pairs = [*pairing.pairs]
    pairs += _pair_unlisted_clips(replace(pairing, pairs=pairs), finder)
    count = sum(not pair.captions and not pair.problem for pair in pairs)
    methods = [pairing.method or "their caption files"] if count < len(pairs) else []
    methods += [f"the default caption ({count:,} of {len(pairs):,})"] if count else []
    pairs = [p if p.captions or p.problem else p._replace(captions=(caption,)) for p in pairs]
    example = pairing.example if pairing.has_captions else pairs[-1] if pairs else None
    return replace(pairing, method=" and ".join(methods), pairs=pairs, example=example)


def _pair_unlisted_clips(pairing: PairingResult, finder: VideoFinder) -> list[VideoCaptionPair]:
    """Pair the clips that `pairing` lacks with their caption files, or else with no caption."""
    paired = {file for pair in pairing.pairs for file in finder.find_referenced_files(pair.key)}
    positions = {clip: position for position, clip in enumerate(finder.clips)}
    tables = set(pairing.sources)

    def is_unpaired(clip: str) -> bool:
        return paired.isdisjoint(finder.find_referenced_files(clip))

    if not any(map(is_unpaired, finder.clips)):
        return []
    pairs: list[VideoCaptionPair] = []
    layouts = [SidecarFinder(finder, e).find_all() for e in (TEXT_EXTENSIONS, JSON_EXTENSIONS)]
    for layout in layouts:
        files = {c: f for c, f in layout.items() if f and f not in tables and is_unpaired(c)}
        with suppress(MissingCaptionsError):  # JSON files may hold only metadata
            lenient = VideoFinder(finder.folder, [*files])
            pairs += pair_with_sidecars(lenient, files, PairingOptions()).pairs
        paired.update(file for pair in pairs for file in finder.find_referenced_files(pair.key))
    uncaptioned = filter(is_unpaired, list_uncaptioned_clips(layouts[0], ()))
    pairs += [VideoCaptionPair(clip, ()) for clip in uncaptioned]
    # In dataset order, so that captioning one more clip keeps the cached latents valid.
    return sorted(pairs, key=lambda pair: positions[finder.find_referenced_files(pair.key)[0]])
