"""A deleted Wan video does not make its output folder keep earlier defaults."""

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.workload import Workload
from demo_t2v.motion_pipelines import WanMotionPipeline
from helpers.tiny_video_models import wan_components


@pytest.mark.parametrize("newer_option", ["timestep_spacing", "flow_shift"])
def test_earlier_defaults_end_with_their_last_video(tmp_path, newer_option):
    WanMotionPipeline(**wan_components()).save_pretrained(tmp_path / "wan")
    config = InferenceConfig(model=str(tmp_path / "wan"), out=str(tmp_path), scheduler="euler")
    jobs = make_jobs([("1", "a dog")], 1, 0)
    fresh = Workload.prepare(config, jobs)
    folder = fresh.folder
    settings = {key: value for key, value in folder.settings.items() if key != newer_option}
    folder.append_record({"file": "old.mp4", "model_hash": folder.model_hash, "settings": settings})
    (tmp_path / "old.mp4").touch()
    assert Workload.prepare(config, jobs).config != fresh.config
    (tmp_path / "old.mp4").unlink()
    assert Workload.prepare(config, jobs).config == fresh.config
