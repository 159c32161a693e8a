"""Format the results as Markdown tables."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, Final

from support.gpu.scheduler import Outcome
from support.gpu.settings import GUIDANCE_SCALE, Settings

Row = dict[str, Any]
Cells = Sequence[str]

_LABELS: Final = {
    "demo": "DEMO, ours",
    "demo-unfused": "DEMO, ours without fused kernels",
    "official": "DEMO, official code",
    "base": "Base model, ours",
    "base-unfused": "Base model, ours without fused kernels",
    "diffusers": "Base model, diffusers",
    "diffusers-compiled": "Base model, diffusers compiled",
}
_CALL_RATIOS: Final = (
    ("demo", "official", "0.33"),
    ("demo", "demo-unfused", "1"),
    ("base", "diffusers", "0.5"),
    ("base", "diffusers-compiled", "0.8"),
    ("base", "base-unfused", "1"),
)
"""Our side, the side that it is compared with, and the highest ratio that meets the target."""
_TRAINING_LABELS: Final = {
    "recipe": "Official recipe, ours",
    "recipe-official": "Official recipe, official code",
    "lora-8gb": "Base model LoRA for 8 GB, ours",
    "lora-8gb-diffusers": "Base model LoRA for 8 GB, diffusers",
    "lora-24gb": "Base model LoRA for 24 GB, ours",
    "lora-24gb-diffusers": "Base model LoRA for 24 GB, diffusers",
    "lora-tiny": "`tiny` LoRA, ours",
}
_TRAINING_RATIOS: Final = (
    ("recipe", "recipe-official", "0.5"),
    ("lora-8gb", "lora-8gb-diffusers", "0.7"),
    ("lora-24gb", "lora-24gb-diffusers", "0.7"),
)
_TRAINING_NOTE: Final = (
    "Each recipe side uses its own DeepSpeed JSON, with an initial loss scale of 128, and encodes "
    "its clips in every step. The official step also computes weight gradients for frozen layers "
    "and for RAFT, and its text-motion loss trains nothing. The official side receives ready "
    "tensors, whereas ours also decodes video files. Both LoRA sides use cached latents and text "
    "embeddings, the same peft LoRA and gradient checkpointing, which the benchmark adds to the "
    "diffusers UNet. Ours also computes the video-motion loss."
)
_GENERATION_NOTE: Final = (
    "A step is the median guided step of a call. A call includes text encoding, decoding and the "
    "copy to the host; * marks a call that is projected from {projected_steps} steps. The ceiling "
    "column divides the FLOPs of two plain UNet passes by the step time and the matmul ceiling. "
    "diffusers is compiled with CUDA graphs and without autotuning. The official "
    "code uses PyTorch's fused attention instead of xformers. Start to file is not measured for "
    "these two sides, and has a filled Triton cache for ours."
)


def format_report(outcomes: Sequence[Outcome], settings: Settings) -> str:
    rows = [row for outcome in outcomes for row in outcome.rows]
    sections = [
        _describe_machine(rows, settings),
        _format_generation(rows, settings),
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
        _list_generation_cells(rows, name, batch_size)
        for batch_size in (1, workload.large_batch)
        for name in _LABELS
    ]
    header = ["Side", "Batch", "Step", "Of ceiling", "Decoding", "Call", "VRAM", "Start to file"]
    table = _format_table(header, [cells for cells in lines if any(cells[2:])])
    if not table:
        return ""
    title = (
        f"Generation: {workload.frames} frames of {workload.resolution}x{workload.resolution}, "
        f"{workload.steps} steps, guidance scale {GUIDANCE_SCALE:g}, "
        f"{'float32' if settings.is_small else 'float16'}, peak reserved VRAM."
    )
    note = _GENERATION_NOTE.format(projected_steps=workload.projected_steps)
    return f"{title}\n\n{table}\n\n{_wrap(note)}"


def _list_generation_cells(rows: Sequence[Row], name: str, batch_size: int) -> Cells:
    measured = [""] * 5
    for call in _find(rows, "call", name=name, batch_size=batch_size):
        fraction = ""
        for machine in _find(rows, "machine"):
            rate = batch_size * machine["flops"][call["model"]] / call["step"]
            fraction = f"{rate / machine['flops_per_second']:.0%}"
        measured = [
            f"{1000 * call['step']:.1f} ms",
            fraction,
            f"{1000 * call['decoding']:.0f} ms",
            f"{'*' if call['is_projected'] else ''}{call['call']:.2f} s",
            _format_vram(call),
        ]
    first_videos = _find(rows, "first video", name=name) if batch_size == 1 else []
    start_to_file = "".join(f"{row['seconds']:.1f} s" for row in first_videos)
    return [_LABELS[name], str(batch_size), *measured, start_to_file]


def _format_training(rows: Sequence[Row]) -> str:
    lines = [
        [
            label,
            str(row["batch_size"]),
            str(row["frames"]),
            f"{row['parameters'] / 1e6:.1f}M",
            f"{row['applied']} of {len(row['intervals'])}",
            f"{row['batch_size'] / row['clips_per_second']:.3f} s",
            f"{row['clips_per_second']:.2f}",
            _format_vram(row),
        ]
        for name, label in _TRAINING_LABELS.items()
        for row in _find(rows, "training", name=name)
    ]
    header = ["Side", "Batch", "Frames", "Trained", "Steps applied", "Step", "Clips/s", "VRAM"]
    if not lines:
        return ""
    title = "Training: whole optimizer steps, peak reserved VRAM."
    return f"{title}\n\n{_format_table(header, lines)}\n\n{_wrap(_TRAINING_NOTE)}"


def _list_comparisons(rows: Sequence[Row]) -> Iterator[Cells]:
    for name, other, target in _CALL_RATIOS:
        for ours in _find(rows, "call", name=name):
            for theirs in _find(rows, "call", name=other, batch_size=ours["batch_size"]):
                label = f"Call at batch size {ours['batch_size']}: {name} / {other}"
                yield label, f"{ours['call'] / theirs['call']:.2f}", target
    for name, cache, target in (("demo-empty-cache", "empty", "+15 s"), ("demo", "filled", "+2 s")):
        for fused in _find(rows, "first video", name=name):
            for unfused in _find(rows, "first video", name="demo-unfused"):
                label = f"Start to file, {cache} Triton cache: fused - unfused"
                yield label, f"{fused['seconds'] - unfused['seconds']:+.1f} s", target
    for row in _find(rows, "error"):
        label = f"Error against float32: fused {row['fused']:.2e} / unfused {row['unfused']:.2e}"
        yield label, f"{row['fused'] / row['unfused']:.2f}" if row["unfused"] else "", "1.5"
    for row in _find(rows, "untuned"):
        fused, unfused = row["fused"], row["unfused"]
        label = (
            f"{row['name']}, {row['steps']} steps: fused {fused:.2f} s / unfused {unfused:.2f} s"
        )
        yield label, f"{fused / unfused:.2f}", "1"
    for name, other, target in _TRAINING_RATIOS:
        for ours in _find(rows, "training", name=name):
            for theirs in _find(rows, "training", name=other):
                ratio = theirs["clips_per_second"] / ours["clips_per_second"]
                yield f"Time per clip: {name} / {other}", f"{ratio:.2f}", target


def _format_outcomes(outcomes: Sequence[Outcome]) -> str:
    finished = [outcome for outcome in outcomes if outcome.status == "finished"]
    times = ", ".join(f"{outcome.side} {outcome.seconds:.0f} s" for outcome in finished)
    lines = [_wrap(f"Finished, with loading and compiling: {times}.")] if times else []
    lines += [
        f"{outcome.side}: The frames contain NaN or infinity, so its times may be too low."
        for outcome in outcomes
        if _find(outcome.rows, "call", is_finite=False)
    ]
    lines += [
        f"{outcome.side}: {outcome.status}. {outcome.detail}".strip()
        for outcome in outcomes
        if outcome.status != "finished"
    ]
    return "\n".join(lines)
