"""Write a runner's videos to their planned files, and build the records of its failures."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from demo_t2v.core.errors import is_out_of_memory
from demo_t2v.inference.batch_errors import (
    failed_while_decoding,
)
from demo_t2v.inference.jobs import (
    GeneratedVideo,
    JobFailure,
    Outcome,
)
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan
from demo_t2v.inference.records import VideoRecord, make_record
from demo_t2v.inference.runner import Runner


def write_result(
    runner: Runner, result: GeneratedVideo | JobFailure, folder: OutputFolder, plan: Plan
) -> tuple[Outcome, Mapping[str, Any]]:
    """Write a generated video to its planned file, or do nothing if `result` is a failure.

    Returns the outcome ("made" or "failed") and the corresponding record.
    """
    if isinstance(result, JobFailure):
        return "failed", _describe_failure(runner, result)
    video = plan.videos[result.job]
    record: VideoRecord = {
        **make_record(result.job, plan.shared),
        "settings": plan.shared["settings"] | runner.actual_settings,
        "file": video.file,
        "seconds": round(result.seconds, 3),
        "device": runner.device,
    }
    record = folder.write(record, result.frames, result.audio, video.action == "overwrite")
    if result.has_lost_audio:
        reason = f"The audio has NaN or infinite values, so {record['file']} has no sound."
        return "failed", JobFailure(result.job, ArithmeticError(reason)).failure_record
    return "made", record


def _describe_failure(runner: Runner, failure: JobFailure) -> dict[str, Any]:
    """Return a failure's record. If memory ran out, its reason names the options that help."""
    record = failure.failure_record
    if not is_out_of_memory(failure.error):
        return record
    advice = "lower --height and --width, or --frames"
    if failed_while_decoding(failure.error) and not runner.pipeline.vae.use_tiling:
        advice = "decode in tiles with --vae-tiling"
    return record | {"reason": f"{record['reason'].rstrip('.')}. To save memory, {advice}."}
