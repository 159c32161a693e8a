"""Format the results as Markdown tables."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, Final

from support.gpu.scheduler import Outcome
from support.gpu.settings import GUIDANCE_SCALE, Settings

Row = dict[str, Any]
Cells = Sequence[str]

_LABELS: Final = {
    "demo": "DEMO, ours",
    "demo-graphs": "DEMO, ours with --cuda-graphs",
    "demo-plain": "DEMO, ours without kernels and graphs",
    "official": "DEMO, official code",
    "base": "Base model, ours",
    "base-graphs": "Base model, ours with --cuda-graphs",
    "base-plain": "Base model, ours without kernels and graphs",
    "diffusers": "Base model, diffusers",
    "diffusers-compiled": "Base model, diffusers compiled",
}
_CALL_RATIOS: Final = (
    ("demo", "official", "0.20", "0.33"),
    ("base", "diffusers-compiled", "0.75", "0.70"),
    ("base", "diffusers", "0.5", "0.5"),
    ("demo", "demo-plain", "1", "1"),
    ("base", "base-plain", "1", "1"),
    ("demo-graphs", "demo", "1", "1"),
    ("base-graphs", "base", "1", "1"),
    ("demo-graphs", "official", "0.20", "0.33"),
    ("base-graphs", "diffusers-compiled", "0.75", "0.70"),
)
"""Our side, the side that it is compared with, and the targets for one video and for a batch."""
_TRAINING_LABELS: Final = {
    "recipe": "Official recipe, ours with fused_kernels",
    "recipe-unfused": "Official recipe, ours",
    "recipe-official": "Official recipe, official code",
    **{
        f"lora-{size}gb{suffix}": f"Base model LoRA for {size} GB, {label}"
        for size in (8, 24, 80)
        for suffix, label in (
            ("", "ours with fused_kernels"),
            ("-unfused", "ours"),
            ("-diffusers", "diffusers"),
        )
    },
    "lora-tiny": "`tiny` LoRA, ours",
}
_TRAINING_RATIOS: Final = (
    ("recipe", "recipe-official", "0.33"),
    ("lora-8gb", "lora-8gb-diffusers", "0.7"),
    ("lora-24gb", "lora-24gb-diffusers", "0.7"),
    ("lora-80gb", "lora-80gb-diffusers", "0.5"),
    *((name, f"{name}-unfused", "1") for name in ("recipe", "lora-8gb", "lora-24gb")),
)
_TRAINING_NOTE: Final = (
    "Each recipe side uses its own DeepSpeed JSON, with an initial loss scale of 128, and encodes "
    "its clips in every step. The official step also computes weight gradients for frozen layers "
    "and for RAFT, and its text-motion loss trains nothing. The official side receives ready "
    "tensors, whereas ours also decodes video files. Both LoRA sides use cached latents and text "
    "embeddings, the same peft LoRA and gradient checkpointing, which the benchmark adds to the "
    "diffusers UNet. Ours also computes the video-motion loss. No side generates previews. "
    "RAM is the peak resident memory of the main process, including mapped model files."
)
_GENERATION_NOTE: Final = (
    "Ours means the defaults, which use no CUDA graphs. A step is the median "
    "guided step of a call. A call includes text encoding, any graph capture of ours, decoding and "
    "the copy to the host; * marks a call that is projected from fewer steps. At batch size 1, the "
    "sides alternate, and the table gives the median and the range. Kernels and replays count our "
    "launches in one timed call. The ceiling column divides the FLOPs of two plain UNet passes by "
    "the step time and the matmul ceiling. diffusers is compiled with CUDA graphs and without "
    "max-autotune, on other CPU cores while other sides are timed. The official code uses "
    "PyTorch's fused attention instead of xformers."
)
_CALL_HEADER: Final = ("Call", "Range (calls)", "Kernels", "Replays")
_START_LABELS: Final = _LABELS | {"demo-empty-cache": "DEMO, ours with an empty Triton cache"}


def format_report(outcomes: Sequence[Outcome], settings: Settings) -> str:
    rows = [row for outcome in outcomes for row in outcome.rows]
    sections = [
        _describe_machine(rows, settings),
        _format_generation(rows, settings),
        _format_untuned(rows),
        _format_first_videos(rows),
        _format_training(rows),
        _format_table(["Comparison", "Result", "Target, at most"], [*_list_comparisons(rows)]),
        _format_outcomes(outcomes),
    ]
    return "\n\n".join(filter(None, sections))


def _find(rows: Sequence[Row], kind: str, **values: Any) -> list[Row]:
    return [row for row in rows if row["kind"] == kind and values.items() <= row.items()]


def _format_table(header: Cells, lines: Sequence[Cells]) -> str:
    """Align the first column left and all others right. A table without rows is omitted."""
    if not lines:
        return ""
    widths = [max(map(len, column)) for column in zip(header, *lines, strict=True)]
    rule = ["-" * widths[0], *(":".rjust(width, "-") for width in widths[1:])]
    padded = (
        [cells[0].ljust(widths[0]), *map(str.rjust, cells[1:], widths[1:])]
        for cells in (header, rule, *lines)
    )
    return "\n".join(f"| {' | '.join(cells)} |" for cells in padded)


def _wrap(text: str) -> str:
    return textwrap.fill(text, 100, break_on_hyphens=False)


def _format_vram(row: Row) -> str:
    return "" if row["vram"] is None else f"{row['vram']:.1f} GiB"


def _compute_median(calls: Sequence[Row], key: str = "call") -> float:
    return statistics.median(call[key] for call in calls)


def _list_call_cells(calls: Sequence[Row]) -> Cells:
    """Return the median time of repeated calls, its range, and the launches of the last call."""
    seconds, last = [call["call"] for call in calls], calls[-1]
    return [
        f"{'*' if last['is_projected'] else ''}{statistics.median(seconds):.2f} s",
        f"{min(seconds):.2f} to {max(seconds):.2f} s ({len(calls)})" if len(calls) > 1 else "",
        str(last["kernels"]),
        str(last["replays"]),
    ]


def _describe_machine(rows: Sequence[Row], settings: Settings) -> str:
    lines = [
        f"{row['device']}, torch {row['torch']}, diffusers {row['diffusers']}, random weights. "
        f"Matmul ceiling: {row['flops_per_second'] / 1e12:.3g} TFLOP/s."
        for row in _find(rows, "machine")
    ]
    if settings.is_small:
        lines.append("These are small models on a CPU, so the times say nothing about a GPU.")
    return "\n".join(lines)


def _format_generation(rows: Sequence[Row], settings: Settings) -> str:
    workload = settings.workload
    lines = [
        _list_generation_cells(rows, calls)
        for batch_size in (1, workload.large_batch)
        for name in _LABELS
        if (calls := _find(rows, "call", name=name, batch_size=batch_size))
    ]
    header = ["Side", "Batch", "Step", "Of ceiling", "Decoding", *_CALL_HEADER, "VRAM"]
    table = _format_table(header, lines)
    if not table:
        return ""
    title = (
        f"Generation: {workload.frames} frames of {workload.resolution}x{workload.resolution}, "
        f"{workload.steps} steps, guidance scale {GUIDANCE_SCALE:g}, "
        f"{'float32' if settings.is_small else 'float16'}, peak reserved VRAM."
    )
    return f"{title}\n\n{table}\n\n{_wrap(_GENERATION_NOTE)}"


def _list_generation_cells(rows: Sequence[Row], calls: Sequence[Row]) -> Cells:
    first, step = calls[0], _compute_median(calls, "step")
    fraction = ""
    for machine in _find(rows, "machine"):
        rate = first["batch_size"] * machine["flops"][first["model"]] / step
        fraction = f"{rate / machine['flops_per_second']:.0%}"
    return [
        _LABELS[first["name"]],
        str(first["batch_size"]),
        f"{1000 * step:.1f} ms",
        fraction,
        f"{1000 * _compute_median(calls, 'decoding'):.0f} ms",
        *_list_call_cells(calls),
        _format_vram(first),
    ]


def _list_values(rows: Sequence[Row], key: str) -> list[Any]:
    return list(dict.fromkeys(row[key] for row in rows))


def _format_untuned(rows: Sequence[Row]) -> str:
    lines = [
        [f"{name}, {label}", *_list_call_cells(calls)]
        for name in _list_values(_find(rows, "untuned"), "name")
        for mode, label in (
            ("graphs", "ours with --cuda-graphs"),
            ("plain", "without kernels and graphs"),
        )
        if (calls := _find(rows, "untuned", name=name, mode=mode))
    ]
    return _format_table(["One video", *_CALL_HEADER], lines)


def _format_first_videos(rows: Sequence[Row]) -> str:
    videos = _find(rows, "first video")
    lines = [[_START_LABELS[row["name"]], f"{row['seconds']:.1f} s"] for row in videos]
    return _format_table(["New process", "Start to file"], lines)


def _format_training(rows: Sequence[Row]) -> str:
    lines = [
        [
            label,
            str(row["batch_size"]),
            str(row["frames"]),
            f"{row['parameters'] / 1e6:.1f}M",
            f"{row['applied']} of {len(row['intervals'])}",
            f"{row['step']:.3f} s",
            f"{min(row['intervals']):.3f} to {max(row['intervals']):.3f} s",
            f"{row['batch_size'] / row['step']:.2f}",
            str(row["kernels"]),
            _format_vram(row),
            f"{row['ram']:.1f} GiB",
        ]
        for name, label in _TRAINING_LABELS.items()
        for row in _find(rows, "training", name=name)
    ]
    header = ["Side", "Batch", "Frames", "Trained", "Steps applied", "Step", "Range", "Clips/s"]
    header += ["Kernels", "VRAM", "RAM"]
    if not lines:
        return ""
    title = "Training: whole optimizer steps, peak reserved VRAM."
    return f"{title}\n\n{_format_table(header, lines)}\n\n{_wrap(_TRAINING_NOTE)}"


def _list_comparisons(rows: Sequence[Row]) -> Iterator[Cells]:
    for name, other, single, batched in _CALL_RATIOS:
        for size in sorted(_list_values(_find(rows, "call", name=name), "batch_size")):
            if theirs := _find(rows, "call", name=other, batch_size=size):
                ours = _find(rows, "call", name=name, batch_size=size)
                ratio = _compute_median(ours) / _compute_median(theirs)
                label = f"Call at batch size {size}: {name} / {other}"
                yield label, f"{ratio:.2f}", single if size == 1 else batched
    for name in _list_values(_find(rows, "untuned", mode="plain"), "name"):
        ours, plain = (_find(rows, "untuned", name=name, mode=mode) for mode in ("graphs", "plain"))
        yield f"{name}: ours / plain", f"{_compute_median(ours) / _compute_median(plain):.2f}", "1"
    for name, cache, target in (("demo-empty-cache", "empty", "+15 s"), ("demo", "filled", "+2 s")):
        for ours in _find(rows, "first video", name=name):
            for plain in _find(rows, "first video", name="demo-plain"):
                label = f"Start to file, {cache} Triton cache: ours - plain"
                yield label, f"{ours['seconds'] - plain['seconds']:+.1f} s", target
    for row in _find(rows, "error"):
        fused, unfused = row["fused"], row["unfused"]
        label = f"{row['name']}, error against float32: fused {fused:.2e} / unfused {unfused:.2e}"
        yield label, f"{fused / unfused:.2f}" if unfused else "", str(row["target"])
    for name, other, target in _TRAINING_RATIOS:
        for ours in _find(rows, "training", name=name):
            for theirs in _find(rows, "training", name=other):
                ratio = ours["step"] / ours["batch_size"] / (theirs["step"] / theirs["batch_size"])
                yield f"Time per clip: {name} / {other}", f"{ratio:.2f}", target


def _format_outcomes(outcomes: Sequence[Outcome]) -> str:
    finished = [outcome for outcome in outcomes if outcome.status == "finished"]
    times = ", ".join(f"{outcome.side} {outcome.seconds:.0f} s" for outcome in finished)
    lines = [_wrap(f"Finished, with loading and compiling: {times}.")] if times else []
    lines += [
        f"{outcome.side}: The frames contain NaN or infinity, so its times may be too low."
        for outcome in outcomes
        if not all(row.get("is_finite", True) for row in outcome.rows)
    ]
    lines += [
        f"{outcome.side}: {outcome.status}. {outcome.detail}".strip()
        for outcome in outcomes
        if outcome.status != "finished"
    ]
    return "\n".join(lines)
