"""The size that an input image gives its video decides the flow shift, memory plan and resuming."""

import re
from unittest.mock import Mock, patch

import numpy as np
import pytest
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.inference import model_loading
from demo_t2v.inference.jobs import PromptRow, batch_by_resolution, make_jobs
from demo_t2v.inference.workload import Workload
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanImageToVideoMotionPipeline
from demo_t2v.weights.resolve import resolve_for_config
from helpers.folder_writer import store_video
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.tiny_video_models import ltx_components, wan_image_components


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("sizes")
    WanImageToVideoMotionPipeline(**wan_image_components("2.1")).save_pretrained(root / "wan")
    LTXMotionPipeline(**ltx_components()).save_pretrained(root / "ltx")
    for name, size in {"wide": (160, 90), "tall": (90, 160), "square": (90, 90)}.items():
        Image.new("RGB", size).save(root / f"{name}.png")
    return root


@pytest.fixture
def prepare(root, tmp_path):
    def prepare(*images, model="wan", allow_variants=False, **options):
        config = InferenceConfig(
            model=str(root / model), out=str(tmp_path), num_frames=1, **options
        )
        rows = [
            PromptRow((str(name), "a dog"), image=name and str(root / f"{name}.png"))
            for name in images
        ]
        return Workload.prepare(config, make_jobs(rows, 1, 0), allow_variants=allow_variants)

    warn_once.cache_clear()
    return prepare


def finish(work):
    (job,) = work.missing
    return store_video(work.folder, work.plan, job, np.zeros((1, 16, 16, 3), np.uint8))["file"]


def describe_plan(work):
    observer = Mock()
    with patch.object(model_loading, "load_runner", side_effect=KeyError), pytest.raises(KeyError):
        work.run(observer)
    return observer.message.call_args.args


@pytest.mark.parametrize(
    ("images", "options", "shift"),
    [
        (["wide"], {"height": 720}, 5),
        (["tall"], {"width": 720}, 5),
        (["tall"], {"height": 832}, None),  # None keeps the scheduler's shift of 3
        (["tall", "square"], {"width": 832}, 5),
        (["wide", "tall"], {}, None),
        (["wide", "tall"], {"height": 720, "flow_shift": 4}, 4),
    ],
)
def test_flow_shift_follows_the_video_size(prepare, images, options, shift):
    work = prepare(*images, **options)
    assert work.config.flow_shift == work.settings["flow_shift"] == shift


def test_each_video_gets_the_flow_shift_that_it_has_alone(prepare):
    work = prepare("wide", "tall", height=720)
    runner = model_loading.load_runner(work.model, work.config)
    shifts = []

    def record_shift(pipeline, *_args, **_options):
        shifts.append(pipeline.scheduler.shift)
        raise StopIteration

    with patch.object(WanImageToVideoMotionPipeline, "prepare_latents", record_shift):
        for batch in batch_by_resolution(work.jobs, 2):
            with pytest.raises(StopIteration):
                runner.denoise(batch)
    assert shifts == [5, 3]


@pytest.mark.parametrize(
    ("image", "height", "shift", "hint"),
    [("wide", 720, 3, "--flow-shift with .* usually 3"), ("tall", 832, 5, "--flow-shift 5")],
)
def test_a_folder_with_another_shift_resumes_with_the_option(prepare, image, height, shift, hint):
    finish(prepare(image, height=height, flow_shift=shift))
    with pytest.raises(UserError, match=f"generated with flow_shift .*{hint}"):
        prepare(image, height=height)
    assert not prepare(image, height=height, flow_shift=shift).missing


def test_a_refusal_names_the_size_that_changed_the_shift(prepare):
    finish(prepare("wide", height=480))
    with pytest.raises(UserError, match=r"with height 480, not 720\. .* --out\.$"):
        prepare("wide", height=720)


@pytest.mark.parametrize(
    "source", [{"image": "tall.png"}, {"infer_dataset": {"csv_path": "a.csv"}}]
)
def test_a_download_is_not_refused_if_the_video_fits(prepare, root, tmp_path, monkeypatch, source):
    (plan,) = describe_plan(prepare("tall", height=256, max_memory="64GB"))
    enough = re.search(r"about (\S+)", plan)[1]
    options = {"model": "org/wan", "height": 256, "num_frames": 1, "max_memory": enough} | source
    monkeypatch.setattr("demo_t2v.loaders.hub_download._LARGE_DOWNLOAD_BYTES", 0)
    handler = type("Hub", (FolderHub,), {"folder": root / "wan", "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        for too_large in ({"width": 832}, {"max_memory": "100MB"}):
            with pytest.raises(UserError, match="needs at least"):
                resolve_for_config(InferenceConfig(**options | too_large))
        resolve_for_config(InferenceConfig(**options))


def test_memory_is_planned_for_the_largest_video(prepare):
    one, both, default = (
        describe_plan(prepare("tall", "wide", height=720, width=width, max_memory="64GB"))
        for width in (None, 1280, 832)
    )
    assert one == both != default


def test_a_row_without_an_image_keeps_its_size_and_stays_finished(prepare):
    finish(prepare(None, model="ltx", height=576))
    work = prepare(None, "wide", model="ltx", height=576)
    assert [job.size for job in work.jobs] == [(576, 704), (576, 1024)]
    assert [job.id for job in work.missing] == ["wide"]


def test_a_video_of_another_size_is_not_finished(prepare):
    first = finish(prepare("square"))
    standard = {"height": 480, "width": 832}
    with pytest.raises(UserError, match=r"with height 624, not 480"):
        prepare("square", **standard)
    assert finish(prepare("square", allow_variants=True, **standard)) != first
    assert not prepare("square", allow_variants=True, **standard).missing
    assert not prepare("square").missing
