"""Makes the videos of jobs, for the command line, the page and the evaluation.

Batches are denoised one after another. A thread decodes and writes a batch while the next one is
denoised. A batch that fails is made again in halves, so that a bad prompt, or memory that is
short, costs one video at most.
"""

from __future__ import annotations

import gc
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Self, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.devices import as_device_error, free_memory, name_and_memory, resolve_device
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.jobs import (
    Failure,
    Job,
    Outcome,
    Texts,
    Video,
    batches_of_one_size,
    split_batches,
)
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.pipeline_calls import (
    check_prompts,
    check_steps,
    decode,
    own_arguments,
    prepare,
    step_tensors,
)
from demo_t2v.inference.pipeline_calls import set_sampler as set_sampler
from demo_t2v.inference.prompt_embeds import PromptEmbeds, encode_prompts, prompt_arguments
from demo_t2v.model_zoo.memory import DENOISING, TEXT, Plan
from demo_t2v.model_zoo.model import ModelInfo, model_of
from demo_t2v.pipeline import DemoPipeline

PENDING: Final = 2
"""Batches that may wait to be decoded and written."""

R = TypeVar("R")


class CancelledError(Exception):
    """For a callback to raise: it ends the run at once, with nothing decoded."""


# After one of these no other batch succeeds, unless `too_large` says that a smaller one may.
_FATAL: Final = (OSError, CancelledError, getattr(torch, "AcceleratorError", OSError))
_NO_MEMORY: Final = ("allocate memory", "out of memory")
_NO_LAUNCH: Final = "invalid configuration argument"
"""CUDA's error for a kernel with more blocks than it can start."""
_OVERFLOW: Final = "the network's numbers overflowed: --dtype float32 has more range"


@dataclass(frozen=True)
class Step:
    """One denoising step of a batch."""

    number: int
    """Counts from 1."""
    total: int
    """Steps that the scheduler takes, which can be more than were requested."""
    latents: Tensor
    """(B, C, F, h, w): the input of the next step."""
    clean: Tensor
    """(B, C, F, h, w): the latents without noise, as predicted in this step."""


OnStep = Callable[[Step], None]
"""Called after each step of a batch; raises CancelledError to end the run."""
OnProgress = Callable[[int], None]
"""Called with the number of requested steps that were taken, summed over the batch's videos;
negative where a batch failed and its steps do not count."""


@dataclass(frozen=True)
class DenoisedBatch:
    """A batch's clean latents (B, C, F, h, w), and the seconds that they took."""

    jobs: Sequence[Job]
    latents: Tensor
    seconds: float
    attention: Tensor | None = None
    """(B, T, F, h, w): the pipeline's motion attention, if requested."""


@dataclass
class Runner:
    """A loaded pipeline with the settings of its videos.

    Raises ConfigError for a size that the network cannot take, for more steps than the scheduler
    has, for a cache that does not fit them, and for guidance of the motion without a motion branch.
    """

    pipeline: DemoPipeline
    config: ResolvedConfig
    """An `InferenceConfig` gets the model's own values for those that are None."""
    prompt_embeds: Mapping[Texts, PromptEmbeds] = field(default_factory=dict)
    """By `Job.texts`, for a pipeline without text encoders."""
    max_pending: int = PENDING
    """Batches that may wait to be decoded; 0: each is decoded before the next one is denoised."""
    lockstep: bool = False
    """Whether all processes must call the network together. Then no batch is made again."""
    pictures: dict[str, str] = field(default_factory=dict)
    """The files of jobs' pictures, where they are not at the path that the job has."""

    def __post_init__(self) -> None:
        self.config = model_of(self.pipeline).complete(self.config)
        check_steps(self.pipeline, self.config)

    @classmethod
    def load(
        cls,
        model: ModelInfo,
        config: InferenceConfig,
        plan: Plan | None = None,
        jobs: Iterable[Job] = (),
    ) -> Self:
        """Load a model as `plan` says (default: all of it stays in memory).

        Where the plan drops the text encoders, they encode the texts of `jobs`, and are freed
        before the denoiser is loaded. For DeepSpeed the model stays on the CPU. Raises UserError,
        also for an adapter where not all parts are in memory, and for a compiled denoiser that is
        offloaded.
        """
        plan = plan or Plan(config.decode_chunk_size)
        jobs = [job.effective for job in jobs]
        changes = {"decode_chunk_size": plan.decode_chunk_size}
        complete = model.complete(config).model_copy(update=changes)
        if config.compile:
            from demo_t2v.core.build_tools import check_compiler

            check_compiler(resolve_device(config.device, config.dtype)[0])
            if plan.offload != "none":
                raise ConfigError(
                    "compile: needs the denoiser in the device's memory; raise max_memory, or no "
                    "offload"
                )
        if config.lora is not None and (plan.drop_text or plan.offload != "none"):
            raise ConfigError("lora: needs all parts in memory; raise max_memory, or no offload")

        def load(**options: Any) -> Any:
            pipeline = model.load(config.device, config.dtype, **options)
            prepare(pipeline, complete)
            check_prompts(pipeline, jobs, complete)
            return pipeline

        if plan.offload != "none":
            return cls(load(offload=plan.offload), complete, max_pending=0)
        # A plan for a limit counts the denoiser or the decoder, not both at once.
        pending = PENDING if config.max_memory is None else 0
        if plan.drop_text:
            embeds = encode_prompts(load(without=DENOISING), jobs, complete)
            gc.collect()
            return cls(load(without=TEXT), complete, embeds, pending)
        pipeline = load(on_device=config.deepspeed_config is None)
        if config.lora is not None:
            pipeline.load_lora_weights(config.lora, "lora")
            pipeline.set_adapters("lora", config.lora_strength)
        return cls(pipeline, complete, max_pending=pending)

    def videos(self, jobs: Sequence[Job], on_step: OnStep | None = None) -> Iterator[Video]:
        """Make the jobs' videos in order, a batch when its first one is asked for.

        Raises the error of a job that fails.
        """
        for batch in batches_of_one_size(jobs, self.config.batch_size):
            yield from self.run([batch], _raise_failure, on_step=on_step)

    def run(
        self,
        batches: Iterable[Sequence[Job]],
        finish: Callable[[Video | Failure], R],
        on_progress: OnProgress | None = None,
        on_step: OnStep | None = None,
    ) -> list[R]:
        """Make the videos of all batches; returns `finish(result)` of each job in order.

        `finish` is called in another thread. What it raises is raised here, at the latest when its
        result's turn comes. Each batch is taken from `batches` when it begins.
        """
        results: list[R] = []
        pending: deque[Future[list[R]]] = deque()
        pool = ThreadPoolExecutor(1, thread_name_prefix="finish")
        try:
            for batch in batches:
                attempts = deque([batch])
                while attempts:
                    jobs = attempts.popleft()
                    done: DenoisedBatch | Failure
                    try:
                        done = self.denoise(jobs, on_progress, on_step)
                    except Exception as error:
                        if self.lockstep or _ends_run(error):
                            raise
                        done = Failure(jobs[0], _without_tensors(error))
                    if isinstance(done, Failure) and len(jobs) > 1:
                        half = (len(jobs) + 1) // 2
                        attempts.extendleft(reversed(split_batches(jobs, half)))
                        free_memory()
                        continue
                    pending.append(pool.submit(self._finish, done, finish))
                    while pending and (len(pending) > self.max_pending or pending[0].done()):
                        results += pending.popleft().result()
            for future in pending:
                results += future.result()
        finally:
            pool.shutdown(cancel_futures=True)
        return results

    def denoise(
        self,
        jobs: Sequence[Job],
        on_progress: OnProgress | None = None,
        on_step: OnStep | None = None,
        output_attention: bool = False,
    ) -> DenoisedBatch:
        """Denoise the jobs at once."""
        requested, counted, started = self.config.num_inference_steps, 0, time.monotonic()
        inputs = step_tensors(self.pipeline) if on_step else ["latents"]

        def after_step(
            pipeline: Any, step: int, _timestep: Any, tensors: dict[str, Any]
        ) -> dict[str, Any]:
            nonlocal counted
            total = len(pipeline.scheduler.timesteps)
            if on_progress:
                new = len(jobs) * ((step + 1) * requested // total - step * requested // total)
                counted += new
                on_progress(new)
            if on_step:
                latents = tensors["latents"]
                on_step(Step(step + 1, total, latents, tensors.get("clean", latents)))
            return tensors

        try:
            call: Any = self.pipeline  # of any kind
            height, width = jobs[0].size or (self.config.height, self.config.width)
            if jobs[0].image is not None:
                from demo_t2v.inference.pictures import read_pictures

                here = [
                    replace(job, image=self.pictures.get(str(job.image), job.image)) for job in jobs
                ]
                call = partial(call.for_pictures(), image=read_pictures(here, height, width))
            output = call(
                **prompt_arguments(
                    [job.effective for job in jobs],
                    self.config,
                    self.prompt_embeds,
                    self.pipeline.speed_calibration,
                ),
                **own_arguments(self.pipeline, self.config),
                **({"output_attention": True} if output_attention else {}),
                num_frames=self.config.num_frames,
                height=height,
                width=width,
                num_inference_steps=requested,
                guider=make_guidance(**self.config.guidance),
                generator=[torch.Generator("cpu").manual_seed(job.seed) for job in jobs],
                callback_on_step_end=after_step,
                callback_on_step_end_tensor_inputs=inputs,
            )
        except Exception:
            if on_progress:
                on_progress(-counted)
            raise
        seconds = time.monotonic() - started
        return DenoisedBatch(jobs, output.frames, seconds, getattr(output, "attention", None))

    def _finish(
        self, done: DenoisedBatch | Failure, finish: Callable[[Video | Failure], R]
    ) -> list[R]:
        """Decode a batch, and call `finish` with each of its videos and failures."""
        if isinstance(done, Failure):
            return [finish(done)]
        started = time.monotonic()
        try:
            videos = self.decode(done.latents)
        except Exception as error:
            if _ends_run(error):
                raise
            error = _without_tensors(error)
            return [finish(Failure(job, error)) for job in done.jobs]
        seconds = (done.seconds + time.monotonic() - started) / len(done.jobs)
        return [
            finish(
                Failure(job, video)
                if isinstance(video, ArithmeticError)
                else Video(job, video, seconds)
            )
            for job, video in zip(done.jobs, videos, strict=True)
        ]

    @torch.no_grad()  # per thread, and this may be another one than that of the denoising
    def decode(self, latents: Tensor) -> list[NDArray[np.uint8] | ArithmeticError]:
        """Latents (B, C, F, h, w) to the frames (F, H, W, 3) of each video.

        A video with numbers that are not finite is an ArithmeticError. `decode_chunk_size` frames
        are decoded at once, and fewer where memory is short; only these are in memory as floats.
        """
        size = self.config.decode_chunk_size
        while True:
            try:
                frames = [
                    to_bytes(frame) if np.isfinite(frame).all() else None
                    for frame in decode(self.pipeline, latents, size)
                ]
                break
            except Exception as error:
                if size == 1 or not too_large(error):
                    raise
            free_memory()
            size //= 2
        videos: list[Any] = split_batches(frames, len(frames) // len(latents))
        return [
            ArithmeticError(_OVERFLOW) if any(frame is None for frame in video) else np.stack(video)
            for video in videos
        ]

    def write(
        self, result: Video | Failure, folder: OutputFolder
    ) -> tuple[Outcome, Mapping[str, Any]]:
        """Write a video. Returns its line for the manifest, or a failure's entry."""
        if isinstance(result, Failure):
            return "failed", result.entry
        return "made", folder.write(result.job, result.frames, result.seconds, self.device)

    @property
    def dtype(self) -> str:
        """The precision of the network, as in float32."""
        return str(self.pipeline.dtype).removeprefix("torch.")

    @property
    def device(self) -> str:
        """The name of the device that the network runs on."""
        device = self.pipeline._execution_device
        return "cpu" if device.type == "cpu" else name_and_memory(str(device))[0]


def to_bytes(video: NDArray[np.float32]) -> NDArray[np.uint8]:
    """[0, 1] to [0, 255]. Raises ArithmeticError for numbers that are not finite."""
    if not np.isfinite(video).all():
        raise ArithmeticError(_OVERFLOW)
    return (video * 255.0).round().clip(0, 255).astype(np.uint8)


def out_of_memory(error: Exception) -> bool:
    """Whether a device, or the computer, had no memory left for a tensor."""
    return isinstance(error, (MemoryError, torch.OutOfMemoryError)) or (
        isinstance(error, RuntimeError) and any(words in str(error) for words in _NO_MEMORY)
    )


def too_large(error: Exception) -> bool:
    """Whether a smaller batch may succeed, on a device that still works."""
    if not out_of_memory(error) and _NO_LAUNCH not in str(error):
        return False
    try:  # after some errors, every operation on the device fails
        if torch.accelerator.is_available():
            torch.accelerator.synchronize()
    except RuntimeError:
        return False
    return True


def _ends_run(error: Exception) -> bool:
    """Whether no other batch would succeed either."""
    return as_device_error(error) is not None or (
        isinstance(error, _FATAL) and not too_large(error)
    )


def _without_tensors(error: Exception) -> Exception:
    """The error with its traceback, which refers to the batch's tensors, as a note."""
    error.add_note("".join(traceback.format_tb(error.__traceback__)).rstrip())
    return error.with_traceback(None)


def _raise_failure(result: Video | Failure) -> Video:
    if isinstance(result, Failure):
        raise result.error
    return result
