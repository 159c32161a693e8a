"""Tests that a running web UI refuses oversized requests and files that were not uploaded."""

import io
import shutil
import uuid
from pathlib import Path
from unittest.mock import Mock

import httpx
import psutil
import pytest
from diffusers import WanImageToVideoPipeline
from PIL import ExifTags, Image, ImageFile

from demo_t2v.data.video.images import is_baseline_jpeg, read_image_size, read_rgb_image
from demo_t2v.web import uploads, visitor
from helpers import in_process
from helpers.browser import served
from helpers.program import assert_one_line
from helpers.tiny_video_models import wan_image_components
from helpers.web_events import find_submit_events

FORM = {"Prompt": "a car", "Steps": 1, "Frames": 5, "Width": 32, "Height": 32}
META = {"meta": {"_type": "gradio.FileData"}}


class Client:
    """Sends the events that the app's config lists."""

    def __init__(self, http):
        self.http = http
        config = http.get("/config").json()
        self.fields = {part["id"]: part["props"] for part in config["components"]}
        self.events = [event for event in config["dependencies"] if event["backend_fn"]]
        self.submit, self.queued = find_submit_events(config)

    def send(self, event, values, session="session", route=""):
        """Send an event with `values` by component ID or label, and defaults for other inputs."""
        data = []
        for number in event["inputs"]:
            field = self.fields[number]
            data.append(values.get(number, values.get(field.get("label"), field.get("value"))))
        route = route or ("queue/join" if event["queue"] else "run/predict")
        body = {"fn_index": event["id"], "data": data, "session_hash": session}
        return self.http.post(f"/gradio_api/{route}", json=body)

    def generate(self, values, session):
        """Submit the Generate tab, and return the progress stream."""
        key, ticket = self.queued["inputs"]
        reply = self.send(self.submit, values | {key: session}, session).json()
        self.send(self.queued, {key: session, ticket: reply["data"][0]}, session).raise_for_status()
        return self.http.get("/gradio_api/queue/data", params={"session_hash": session}).text

    def upload(self, content):
        return self.http.post("/gradio_api/upload", files={"files": ("a.png", content)})


def connect(folder, **settings):
    with (
        served(folder, **settings) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=120) as http,
    ):
        yield Client(http)


@pytest.fixture(scope="module")
def image_model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    WanImageToVideoPipeline(**wan_image_components("2.1")).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("served")


@pytest.fixture(scope="module")
def web(folder, image_model):
    yield from connect(folder, model=str(image_model))


@pytest.fixture(scope="module")
def built_in(folder):
    yield from connect(folder, model_selector=True)


@pytest.fixture
def text_only(folder, flat_folder):
    yield from connect(folder, model=str(flat_folder))


def encode(size=(32, 32), kind="PNG", **options):
    stream = io.BytesIO()
    Image.new("1", size).save(stream, kind, **options)
    return stream.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("server", ["web", "built_in"])
def test_every_input_of_every_event_refuses_long_text_and_foreign_paths(request, server, folder):
    client = request.getfixturevalue(server)
    private = folder / "private.png"  # Gradio itself accepts any file in this folder
    private.write_bytes(encode())
    inputs = [(event, number) for event in client.events for number in event["inputs"]]
    assert len(inputs) > 200
    for event, number in inputs:
        field = client.fields[number]
        limit = field.get("max_length") or 10_000
        for value, message in (
            ("a" * (limit + 1), f"limit of {limit:,} characters"),
            ({"path": str(private)}, "only text or a number"),
        ):
            answer = client.send(event, {number: value})
            assert answer.status_code == 400
            assert ("image" if field.get("label") == "Image" else message) in answer.text


def test_refused_requests_take_no_memory_and_an_upload_still_works(web):
    body = b"a" * 3_000_000
    before = psutil.Process().memory_info().rss
    for number in range(100):
        content = iter([body]) if number % 2 else body  # an iterator has no declared length
        answer = web.http.post("/gradio_api/queue/join", content=content)
        assert answer.status_code == 413
        assert "limit of 0.2 MB" in answer.text
    assert psutil.Process().memory_info().rss - before < 100e6
    image = {"path": web.upload(encode()).json()[0], "url": "data:image/png;base64,AAAA"}
    assert ".mp4" in web.generate(FORM | {"Image": image}, uuid.uuid4().hex)


def test_a_large_baseline_jpeg_is_never_decoded_in_full(web, monkeypatch):
    sizes = set()
    load = ImageFile.ImageFile.load
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda i: sizes.add(i.size) or load(i))
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    image = {"path": web.upload(encode((8000, 7200), "JPEG", exif=exif)).json()[0]}
    assert ".mp4" in web.generate(FORM | {"Image": image}, "photo")
    assert sizes == {(1000, 900), (900, 1000)}
    assert "for a baseline JPEG" in web.upload(encode((20_001, 8), "JPEG", progressive=True)).text


@pytest.mark.parametrize("kind", ["JPEG", "MPO"])
def test_only_oversized_single_scan_jpegs_are_reduced(tmp_path, kind):
    file = tmp_path / "photo.jpg"
    photo = Image.new("RGB", (64, 64))
    photo.save(file, kind, save_all=kind == "MPO", append_images=[photo])
    with uploads.reduce_large_jpeg(str(file), tmp_path, 8) as path:
        assert path == str(file)
    content = file.read_bytes()
    assert is_baseline_jpeg(io.BytesIO(content))
    one_channel = content[: content.index(b"\xff\xda")] + bytes.fromhex("ffda0008010100003f00")
    assert not is_baseline_jpeg(io.BytesIO(one_channel))


def test_an_upload_works_after_the_folder_is_deleted(web, folder):
    shutil.rmtree(folder)
    (name,) = web.upload(encode()).json()
    assert not Path(name).is_absolute()
    assert web.http.get(f"/gradio_api/file={name}").content == encode()


def test_the_status_explains_a_refusal(web):
    key = {web.submit["inputs"][0]: "key"}
    web.send(web.submit, FORM | key | {"Image": {"path": "expired.png", **META}})
    failure = next(event for event in web.events if event["trigger_only_on_failure"])
    assert "Upload it again" in web.send(failure, key).text


def test_bad_uploads_are_not_stored(web, text_only, folder):
    before = set(folder.rglob("*"))
    too_large = web.upload(encode((8000, 7000))).text
    assert all(part in too_large for part in ("8000x7000", "52 megapixels"))
    assert "20,000 pixels per side" in web.upload(encode((20_001, 1))).text
    assert "Upload a valid image" in web.upload(encode(kind="ICO")).text
    assert "limit of 50 MB" in web.upload(bytes(50_000_001)).text
    assert "input image" in text_only.upload(encode()).text
    for files in ([("other", encode())], [("files", encode())] * 2):
        assert web.http.post("/gradio_api/upload", files=files).status_code == 400
    assert set(folder.rglob("*")) == before


@pytest.mark.parametrize("limit", [("MAX_STORED_UPLOADS", 2), ("MAX_STORED_UPLOAD_BYTES", 25e6)])
def test_the_oldest_uploads_are_deleted(web, folder, monkeypatch, limit):
    monkeypatch.setattr(uploads, *limit)
    paths = [web.upload(encode((size, 8)) + bytes(10**7)).json()[0] for size in (1, 2, 3)]
    assert [(folder / path).exists() for path in paths] == [False, True, True]


def test_requests_that_the_page_never_sends_are_refused(web):
    own_url = f"{web.http.base_url}config"
    assert "not uploaded" in web.send(web.submit, {"Image": {"path": own_url, **META}}).text
    assert "does not offer" in web.http.get(f"/gradio_api/file={own_url}").text
    assert "does not offer" in web.http.post("/gradio_api/process_recording").text
    assert "join the queue" in web.send(web.queued, {}, route="run/predict").text
    assert "limit of 100 characters" in web.send(web.submit, FORM, session="a" * 101).text
    for body in (b"", b"[]", b"[" * 100_000, b'{"fn_index": -1}'):
        assert "Reload the page" in web.http.post("/gradio_api/queue/join", content=body).text


def test_idle_visitors_are_forgotten_first():
    registry = visitor.VisitorRegistry()
    keys = [f"key {number}" for number in range(visitor.MAX_VISITORS + 2)]
    registry[keys[0]].submit(Mock())
    for key in keys[1:]:
        registry[key]
    assert [key for key in keys if key not in registry] == keys[1:3]


@pytest.mark.parametrize("extension", ["jpg", "png", "webp", "tiff", "avif"])
def test_the_header_gives_the_rotated_size(tmp_path, extension):
    file = tmp_path / f"photo.{extension}"
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.new("RGB", (32, 16)).save(file, exif=exif)
    assert read_image_size(file) == read_rgb_image(file).size == (16, 32)


def test_an_image_cannot_exceed_the_resolution_limit_by_its_shape(tmp_path, image_model):
    (tmp_path / "wide.png").write_bytes(encode((5000, 1)))
    done = in_process.run(tmp_path, "generate", "a", "--model", image_model, "--image", "wide.png")
    assert_one_line(done, 2, "the limit is 8192 pixels")
