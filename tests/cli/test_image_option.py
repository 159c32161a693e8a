"""Tests for image-to-video generation with `--image` and prompt files, using tiny models."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError
from demo_t2v.data.clips.whole_clips import read_frames
from demo_t2v.inference.input_images import attach_image_metadata
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanImageToVideoMotionPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.browser import Visitor, chromium, needs_chromium, served
from helpers.program import ON_GPU, assert_one_line, run
from helpers.tiny_video_models import ltx_components, wan_image_components

SMALL = ("--frames", "9", "--steps", "1", "--format", "png")
TIMELINE = ("--motion", "0: rises", "--motion", "5: falls")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two models and three images: landscape, portrait and EXIF-rotated."""
    root = tmp_path_factory.mktemp("pictures")
    WanImageToVideoMotionPipeline(**wan_image_components("2.2")).save_pretrained(root / "wan")
    LTXMotionPipeline(**ltx_components()).save_pretrained(root / "ltx")
    pixels = np.random.default_rng(0).integers(0, 255, (64, 128, 3), dtype=np.uint8)
    wide = Image.fromarray(pixels)
    (root / "photos").mkdir()
    wide.save(root / "photos/wide.png")
    wide.rotate(90, expand=True).save(root / "photos/high.png")
    exif = Image.Exif()
    exif[0x0112] = 6  # EXIF orientation of a portrait phone photo
    wide.save(root / "phone.jpg", exif=exif)
    return root


def shapes(folder: Path) -> list[tuple[int, ...]]:
    return [read_frames(video).shape for video in sorted(folder.glob("*/"))]


@pytest.mark.parametrize(
    ("given", "size", "cut"),
    [
        ({}, (672, 1360), "1% of its height"),  # about 720x1280 pixels, in multiples of 16
        ({"height": 160}, (160, 320), ""),
        ({"width": 160}, (80, 160), ""),
        ({"height": 160, "width": 160}, (160, 160), "50% of its width"),
    ],
)
def test_video_size_follows_the_image(
    folder: Path,
    caplog: pytest.LogCaptureFixture,
    given: dict[str, int],
    size: tuple[int, int],
    cut: str,
) -> None:
    model, image = resolve(str(folder / "wan")), str(folder / "photos/wide.png")
    config = InferenceConfig(image=image, **given)
    jobs = make_jobs([("1", "a cat")], 1, 0, config)
    (job,) = attach_image_metadata(jobs, model, config, model.resolve_config(config))
    assert job.size == size
    assert (cut in caplog.text) if cut else not caplog.text


def test_exif_orientation_is_applied(folder: Path) -> None:
    words = ("generate", "a cat", "--model", "wan", "--image", "phone.jpg", "--height", "64")
    done = in_process.run(folder, *words, *SMALL, "--out", "upright")
    assert done.returncode == 0, done.stderr
    assert shapes(folder / "upright") == [(9, 64, 32, 3)]


def test_remote_runner_uses_local_image_copies(folder: Path) -> None:
    config = InferenceConfig(image="gone.png", num_frames=9, num_inference_steps=1)
    (job,) = make_jobs([("1", "a cat")], 1, 0, config)
    model = resolve(str(folder / "ltx"))
    runner = load_runner(model, config.model_copy(update={"height": 32, "width": 32}))
    with pytest.raises(ConfigError, match=r"Cannot load the input image gone\.png: No such file"):
        runner.denoise([job])
    runner.images["gone.png"] = str(folder / "photos/wide.png")
    assert runner.denoise([job]).jobs == [job]


def test_image_paths_are_relative_to_the_prompt_file(folder: Path) -> None:
    """Each row uses its own image, and changing an image invalidates the row's video."""
    rows = ["prompt,motion,image", "a cat,rises,wide.png", "a dog,,high.png", "a frog,falls,"]
    (folder / "photos/list.csv").write_text("\n".join(rows))
    words = ("generate", "--prompts", "photos/list.csv", "--model", "ltx", "--width", "64", *SMALL)
    done = in_process.run(folder, *words, "--out", "listed", "--json")
    assert done.returncode == 0, done.stderr
    assert shapes(folder / "listed") == [(9, 32, 64, 3), (9, 128, 64, 3), (9, 512, 64, 3)]
    again = in_process.run(folder, *words, "--out", "listed", "--json")
    assert json.loads(again.stdout)["skipped"] == 3
    file = folder / "photos/high.png"
    before = file.read_bytes()
    Image.new("RGB", (64, 128)).save(file)
    try:
        changed = in_process.run(folder, *words, "--out", "listed")
    finally:
        file.write_bytes(before)
    assert_one_line(changed, 2, "a-dog-0", "image_hash", "--overwrite")


def test_offloading_with_and_without_an_image(folder: Path) -> None:
    """Runs on a simulated GPU. The two pipelines share their models and offload them in turn."""
    rows = ["prompt,image", "a cat,wide.png", "a dog,", "a frog,wide.png"]
    (folder / "photos/mixed.csv").write_text("\n".join(rows))
    words = ("generate", "--prompts", "photos/mixed.csv", "--model", "ltx", *TIMELINE, *SMALL)
    words += ("--height", "32", "--width", "32", "--dtype", "float32")
    made = run(folder, *words, "--offload", "model", "--out", "gpu", command=ON_GPU)
    assert made.returncode == 0, made.stderr
    assert in_process.run(folder, *words, "--device", "cpu", "--out", "cpu").returncode == 0
    for video in (folder / "cpu").glob("*/"):
        expected, found = (read_frames(folder / device / video.name) for device in ("cpu", "gpu"))
        assert np.abs(expected.astype(int) - found).max() <= 1  # the devices round differently
    (folder / "photos/mixed.csv").write_text("prompt,image\na cat,high.png")
    assert in_process.run(folder, *words, "--out", "other").returncode == 0
    expected, other = (read_frames(folder / name / "1-a-cat-0") for name in ("cpu", "other"))
    assert np.abs(expected.astype(int) - other).max() > 2


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--model", "wan"), "--image FILE"),
        (("--model", "wan", "--image", "photos"), "Cannot load the input image photos: "),
        (("--model", "wan", "--image", "none.png"), "input image none.png: No such file"),
        (("--model", "wan", "--image", "list.csv"), "image list.csv: "),
        (("--image", "photos/wide.png"), "`--image`"),
        (
            ("--image", "photos/wide.png", "--model", "Ryan-PR/DEMO"),
            "Ryan-PR/DEMO does not support an input image",  # fails before downloading
        ),
    ],
)
def test_invalid_image_input_is_rejected(
    folder: Path, words: tuple[str, ...], message: str
) -> None:
    (folder / "list.csv").write_text("prompt\na cat\n")
    in_process.assert_refused(folder, message, "generate", "a cat", *words)


def test_image_column_is_refused_by_a_text_to_video_model(folder: Path) -> None:
    (folder / "cats.csv").write_text("prompt,image\na cat,https://example.org/cat.png\n")
    words = ("generate", "--prompts", "cats.csv", "--steps", "1", "--out", "sprites")
    done = in_process.run(folder, *words, "--frames", "1")
    assert done.returncode == 2
    assert "`image` column" in done.stderr


@pytest.mark.slow
@needs_chromium
def test_web_ui_generates_from_an_uploaded_image(folder: Path, tmp_path: Path) -> None:
    """The size follows the upload by default, and the copyable command names the uploaded file."""
    with served(tmp_path, model=str(folder / "ltx")) as address, chromium() as browser:
        visitor = Visitor(browser.new_page(), address)
        page = visitor.page
        page.locator("#form input[type=file]").set_input_files(folder / "photos/wide.png")
        visitor.settings(Steps=1, Frames=9)
        assert "to fit the image" in visitor.field("Width").get_attribute("placeholder")
        page.locator("#form img[src*='wide.png']").wait_for()
        visitor.request("a cat")
        visitor.videos(1)
        assert "--width 864 --height 416" in visitor.command
        assert "--image=wide.png" in visitor.command
        assert visitor.errors == visitor.foreign == []


@pytest.mark.parametrize("model", ["ltx", "wan"])
def test_half_precision_is_close_to_float32(folder: Path, model: str) -> None:
    words = ("generate", "a cat", "--model", model, "--image", "photos/wide.png", *TIMELINE)
    words += ("--height", "32", "--width", "64", *SMALL)
    videos = []
    for dtype in ("float32", "bfloat16"):
        done = in_process.run(folder, *words, "--dtype", dtype, "--out", f"{model}-{dtype}")
        assert done.returncode == 0, done.stderr
        (video,) = (folder / f"{model}-{dtype}").glob("*/")
        videos.append(read_frames(video).astype(int))
    assert np.abs(videos[0] - videos[1]).mean() < videos[0].std() / 4


def test_a_second_image_is_refused(folder):
    images = ("--image=photos/high.png", "--image", "photos/wide.png")
    done = in_process.run(folder, "generate", "a car", "--model", "ltx", *images)
    assert done.returncode == 2
    assert "one --image" in done.stderr
