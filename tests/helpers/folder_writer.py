"""Plans and stores videos as a command does, but with given frames and without loading a model."""

import time
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.planning import plan_videos
from demo_t2v.inference.records import RECORD_VERSION, make_record
from demo_t2v.inference.request import Request
from demo_t2v.inference.storage import open_folder
from demo_t2v.weights.resolve import resolve


@cache
def _resolve_model(seed):
    model = resolve("sprites")
    return model, model.resolve_config(InferenceConfig(seed=seed))


def store_video(folder, plan, job, frames, **settings):
    """Write a planned video and its record, and return the record."""
    record = make_record(job, plan.shared) | {
        "file": plan.videos[job].file,
        "seconds": time.monotonic(),
    }
    record = folder.write(record | {"settings": record["settings"] | settings}, frames)
    folder.append_record(record)
    folder.finish()
    return record


@dataclass
class FolderWriter:
    location: Path | str
    model: str
    settings: dict
    model_hash: str = ""
    allows_variants: bool = False
    files: dict = field(default_factory=dict, init=False)
    plan: object = field(default=None, init=False)

    def __post_init__(self):
        self.folder = open_folder(str(self.location))
        self.path = self.folder.path

    def with_settings(self, **settings):
        return replace(self, settings=self.settings | settings)

    def make_request(self, jobs):
        shared = {"model": self.model, "model_hash": self.model_hash, "settings": self.settings}
        model, config = _resolve_model(self.settings.get("seed", 0))
        return Request(model, config, jobs, shared | {"version": RECORD_VERSION}, InferenceConfig())

    def find_missing_jobs(self, jobs, overwrite=False):
        request = self.make_request(jobs)
        self.plan = plan_videos(request, self.folder, overwrite, self.allows_variants)
        self.files |= {job: video.file for job, video in self.plan.videos.items()}
        return self.plan.missing

    def prepare(self):
        self.folder.prepare(self.settings)

    def save(self, job, frames, **settings):
        """Store a video according to the last plan, or to a new one if that lacks the job."""
        if self.plan is None or job not in self.plan.missing:
            self.find_missing_jobs([job], overwrite=True)
        self.prepare()
        self.folder.set_aside(self.plan.replaced)
        self.plan.replaced.clear()
        record = store_video(self.folder, self.plan, job, frames, **settings)
        self.files[job] = record["file"]
        return record

    def get_video_path(self, job):
        return self.path / self.files[job]
