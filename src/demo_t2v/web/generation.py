"""Run one web UI request and write its videos, previews and figures."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.data.clips.whole_clips import LazyFrames
from demo_t2v.data.video import write_video
from demo_t2v.inference.batch_calls import StepState
from demo_t2v.inference.batch_errors import CancelledError
from demo_t2v.inference.grid import PromptGrid
from demo_t2v.inference.jobs import GeneratedVideo, Job, split_batches
from demo_t2v.inference.outputs import OutputFolder, make_file_name
from demo_t2v.inference.pipeline_calls import (
    get_callback_tensor_names,
    get_calls,
)
from demo_t2v.inference.runner import Runner
from demo_t2v.inference.synthetic.limits import convert_speed_to_adverb
from demo_t2v.models.text import record_truncations
from demo_t2v.visualization.frame_overlays import draw_attention, draw_flow, encode_gif_data_uri
from demo_t2v.visualization.step_attention import AttentionRecorder
from demo_t2v.visualization.video_grid import write_grid_video
from demo_t2v.web.error_messages import show_setting_errors
from demo_t2v.web.history import GenerationResult, VideoFiles
from demo_t2v.web.notes import collect_notes
from demo_t2v.web.request import MAX_VIDEOS, GenerationRequest
from demo_t2v.web.saving import SavedFile, VideoSaver
from demo_t2v.web.served_model import ServedModel
from demo_t2v.web.uploads import reduce_large_jpeg
from demo_t2v.web.video_names import FIGURE_EXTENSION, describe_video
from demo_t2v.weights.model import VideoPipeline, get_model_info, is_demo_pipeline

_PREVIEW_INTERVAL: Final = 6
"""Number of denoising steps between previews. The last step has no preview."""
_PREVIEW_FRAMES: Final = 4
COMPARE_LABELS: Final = ("Motion branch off", "Motion branch on")


@dataclass(frozen=True)
class StepUpdate:
    """Progress after `step` of `total` steps. `previews` holds one GIF data URI per video."""

    step: int
    total: int
    previews: tuple[str, ...] = ()


@dataclass
class GenerationTask:
    """Generates the videos of one request and writes them to the temporary `folder`.

    `on_update` is called after each denoising step.
    `is_cancelled` is polled after each step and before each file is written. If videos have been
    saved by then, they make up the result.
    """

    model: ServedModel
    request: GenerationRequest
    folder: Path
    on_update: Callable[[StepUpdate], None]
    is_cancelled: Callable[[], bool]
    attention: list[NDArray[np.float32]] = field(default_factory=list)
    _videos: list[GeneratedVideo] = field(default_factory=list, init=False)
    _attention_labels: list[str] = field(default_factory=list, init=False)
    _reduced_batch_sizes: dict[tuple[int, int, int], int] = field(default_factory=dict, init=False)

    def run(self) -> GenerationResult:
        """Generate the videos and write all files. Raises CancelledError if none is kept."""
        self._check_cancelled()
        started = time.monotonic()
        with show_setting_errors():
            get_calls(self.pipeline).configure_scheduler_and_cache(self.config)
        batches = self._plan_batches()
        all_jobs = [job for _, jobs in batches for job in jobs]
        notes = [*self.request.notes, *collect_notes(self.model, self.request)]
        config = get_model_info(self.pipeline).resolve_config(self.config)
        with record_truncations() as truncations:
            try:
                for number, (strength, jobs) in enumerate(batches):
                    self._generate_batch(jobs, strength, number, len(batches))
            except CancelledError:
                if not self._saved_videos:
                    raise
            # Without a motion prompt, Wan and LTX leave truncation to diffusers, which is silent.
            get_calls(self.pipeline).check_motion_prompt_lengths(all_jobs, config)
        negative = config.negative_prompt  # a setting of the server, which visitors cannot shorten
        if not is_demo_pipeline(self.pipeline):
            negative = self.pipeline.clean_text(negative)
        notes += [message for prompt, message in truncations if prompt != negative]
        videos = self._videos
        if any(video.has_lost_audio for video in videos):
            notes.append("The audio has NaN or infinite values, so the video has no sound.")
        if self.model.placement.level:
            notes.append("Memory ran out, so the server retried with slower CPU offloading.")
        missing = len(all_jobs) - len(videos)
        command = self.request.format_command(self.model.config)
        if (grid := self.request.grid) and not missing:
            files: tuple[VideoFiles, ...] = (self._write_grid(grid, videos),)
        else:
            files = tuple(
                self._write_video_files(number, video) for number, video in enumerate(videos)
            )
        figure, saved_figure = (None, None) if missing else self._write_figure(videos)
        result = GenerationResult(
            request=replace(self.request, notes=tuple(dict.fromkeys(notes))),
            folder=self.folder,
            videos=files,
            picture=figure,
            command=command.splitlines()[0] if missing else command,
            seconds=time.monotonic() - started,
            save_problem=self._saver.problem if self._saver else "",
            missing=missing,
            saved_picture=saved_figure,
        )
        self._discard_if_cancelled()
        return result

    @property
    def pipeline(self) -> VideoPipeline:
        """The loaded pipeline."""
        return self.model.pipeline

    @cached_property
    def _saver(self) -> VideoSaver | None:
        out = self.request.out
        return None if out is None else VideoSaver(self.model, self.request, OutputFolder(out))

    @property
    def _saved_videos(self) -> dict[int, SavedFile]:
        return self._saver.videos if self._saver else {}

    @cached_property
    def config(self) -> InferenceConfig:
        """The inference config of the request, with the motion strength fixed at 1."""
        return self.request.to_config(self.model.config, 1.0)

    def _check_cancelled(self) -> None:
        if self.is_cancelled():
            raise CancelledError

    def _discard_if_cancelled(self) -> None:
        if not self._saved_videos:
            self._check_cancelled()

    def _plan_batches(self) -> list[tuple[float, Sequence[Job]]]:
        """Return the motion strength and jobs of each batch."""
        request, base = self.request, self.model.config
        return [
            (strength, batch)
            for strength in request.motion_strengths
            for batch in split_batches(
                request.make_jobs(base, strength), base.batch_size if request.grid else MAX_VIDEOS
            )
        ]

    def _generate_batch(
        self, jobs: Sequence[Job], strength: float, batch: int, batches: int
    ) -> None:
        """Generate one batch of videos. `batch` is its index, and `batches` is the total count."""
        requested = self.request.to_config(self.model.config, strength)
        config = get_model_info(self.pipeline).resolve_config(requested)
        effective = convert_speed_to_adverb(jobs, self.model.info, config, lambda _: None)
        runner = Runner(self.pipeline, config, max_pending=0, placement=self.model.placement)
        runner.reduced_batch_sizes = self._reduced_batch_sizes  # shared by this request's batches
        recorder = (
            AttentionRecorder(runner, effective[0].with_substitutes_applied)
            if self.request.shows_attention
            else None
        )
        on_step = partial(self._after_step, batch, batches, recorder)
        size = max(config.height, config.width)
        with reduce_large_jpeg(config.image, self.folder, size) as image:
            effective = [replace(job, image=image) for job in effective]
            first = len(self._videos)
            try:
                for video in runner.generate_videos(effective, on_step=on_step):
                    self._videos.append(video)
            finally:  # the runner may have split the batch and finished a part
                if self._saver and (videos := self._videos[first:]):
                    self._saver.save_videos(runner, videos, first)
        if recorder:
            self.attention.extend(recorder.maps.values())
            self._attention_labels.extend(recorder.maps)

    def _after_step(
        self, batch: int, batches: int, recorder: AttentionRecorder | None, step: StepState
    ) -> None:
        self._check_cancelled()
        if recorder:
            recorder(step)
        previews: tuple[str, ...] = ()
        if (
            "clean" in get_callback_tensor_names(self.pipeline)
            and step.number < step.total
            and step.number % _PREVIEW_INTERVAL == 0
        ):
            previews = self._decode_previews(step)
        done = step.total * batch + step.number
        self.on_update(StepUpdate(done, step.total * batches, previews))

    def _decode_previews(self, step: StepState) -> tuple[str, ...]:
        """Decode a few frames of each video from the predicted clean latents."""
        assert is_demo_pipeline(self.pipeline)
        stride = -(-self.request.options["num_frames"] // _PREVIEW_FRAMES)
        videos = self.pipeline.decode_latents(
            step.clean[:, :, ::stride], self.model.config.decode_chunk_size
        )
        frames = (videos * 255).round().byte().cpu().numpy()  # (B, F', H, W, 3)
        return tuple(encode_gif_data_uri(video, self.config.fps / stride) for video in frames)

    def _write_video_files(self, number: int, video: GeneratedVideo) -> VideoFiles:
        """Write a video for the page. A saved video is downloaded under the same name."""
        self._discard_if_cancelled()
        job, strength = video.job, self.request.motion_strengths[-1]
        words = describe_video(job.prompt, job.motion, strength, self.model.info.properties.grammar)
        mp4 = self.folder / make_file_name(f"demo-seed-{job.seed}", words, number, "mp4")
        if saved := self._saved_videos.get(number):
            mp4 = self.folder / f"{saved.path.stem}.mp4"
        elif self.request.tab == "compare":
            mp4 = mp4.with_stem(mp4.stem.removesuffix(str(number)) + ("off", "on")[number])
        gif = mp4.with_suffix(".gif")
        write_video(video.frames, mp4, self.config.fps, "mp4", video.audio)
        write_video(video.frames, gif, self.config.fps, "gif")
        return VideoFiles(mp4, gif, (saved,) if saved else ())

    def _write_grid(self, grid: PromptGrid, videos: Sequence[GeneratedVideo]) -> VideoFiles:
        """Write the videos and tile them into a grid, exactly as `demo-t2v grid` does."""
        fps = self.config.fps
        files = [self.folder / f"cell-{number}.mp4" for number in range(len(videos))]
        for file, video in zip(files, videos, strict=True):
            self._discard_if_cancelled()
            write_video(video.frames, file, fps, "mp4")
        mp4 = self.folder / f"demo-seed-{self.request.seed}-grid.mp4"
        write_grid_video(grid, files, mp4, fps, "mp4")
        saved = [*self._saved_videos.values()]
        if self._saver and (sheet := self._saver.save_grid(mp4)):
            mp4 = mp4.rename(self.folder / f"{sheet.path.stem}.mp4")
            saved.insert(0, sheet)
        gif = mp4.with_suffix(".gif")
        write_video(LazyFrames(mp4), gif, fps, "gif")
        return VideoFiles(mp4, gif, tuple(saved))

    def _write_figure(
        self, videos: Sequence[GeneratedVideo]
    ) -> tuple[Path | None, SavedFile | None]:
        """Write the tab's figure, if it has one, and save a copy next to the last video."""
        if self.request.tab == "compare":
            figure = draw_flow([video.frames for video in videos], COMPARE_LABELS)
        elif self.request.shows_attention:
            titles = _describe_prompts(videos[0].job)
            figure = draw_attention(
                videos[0].frames, self.attention, self._attention_labels, titles
            )
        else:
            return None, None
        file = self.folder / f"demo-seed-{self.request.seed}-{self.request.tab}{FIGURE_EXTENSION}"
        figure.save(file, quality=90)
        if saved := self._saver.save_figure(file, len(videos) - 1) if self._saver else None:
            file = file.rename(self.folder / saved.path.name)
        return file, saved


def _describe_prompts(job: Job) -> list[str]:
    """Return a figure's titles: the prompts that the model received, and a calibrated speed."""
    prompt, motion, _, speed = job.text_inputs
    titles = [f"Prompt: {prompt}", f"Motion prompt: {motion or 'same as the prompt'}"]
    return [*titles, f"Speed: {speed}"] if speed else titles
