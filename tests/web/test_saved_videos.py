"""The web UI saves its owner's videos in an output folder, and by default nobody else's."""

import errno
import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.data.folder import find_clips, list_dataset_files
from demo_t2v.data.video import read_video
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference.outputs import MANIFEST, OutputFolder
from demo_t2v.web import server
from demo_t2v.web.history import HISTORY_LENGTH
from demo_t2v.web.request import TABS
from demo_t2v.web.saving import DEFAULT_FOLDER, SavePolicy
from demo_t2v.web.session import GenerationSession
from helpers import in_process
from helpers.browser import served
from helpers.program import assert_one_line
from helpers.quick_models import cached_loading  # noqa: F401
from helpers.sensitive_model import save_sensitive_model
from helpers.web_events import HTTP, KEY, create_page, find_submit_events, restore_paths, submit

pytestmark = pytest.mark.usefixtures("cached_loading")
PRIVATE = SavePolicy(is_private=True)
PROXIED = SimpleNamespace(headers=HTTP.headers | {"x-forwarded-for": "192.0.2.1"}, request=None)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(save_sensitive_model(tmp_path_factory.mktemp("models") / "mine"))


@pytest.fixture(autouse=True)
def _work_in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what `open_session` overwrites


@pytest.fixture(scope="module")
def loaded(model):
    return server._load_model(InferenceConfig(model=model, device="cpu"))


@pytest.fixture
def session(loaded, tmp_path):
    return GenerationSession(loaded, tmp_path / "served")


def read_records(folder=DEFAULT_FOLDER):
    """Return the manifest's records, after checking that each one has its video."""
    records = OutputFolder(folder).read_records()
    assert all((folder / name).is_file() for name in records)
    return records


def get_result(page):
    return page.requests.visitors[KEY].history.results[0]


def list_saved_names(page):
    return [file.path.name for file in get_result(page).saved_files]


@pytest.mark.parametrize("tab", TABS)
def test_saved_videos_equal_those_of_the_displayed_command(session, model, tmp_path, tab):
    page = create_page(session, PRIVATE)
    status = submit(page, tab, "a car", "it falls", seed=3, repeat_times=2)
    assert "Saved in outputs/web" in status
    saved = [read_video(DEFAULT_FOLDER / name)[0].tobytes() for name in read_records()]
    assert len(saved) == (2 if tab in ("generate", "compare") else 1)
    result, reproduced = get_result(page), []
    for line in result.command.splitlines():
        done = in_process.run(tmp_path, *restore_paths(line, model))
        assert done.returncode == 0, done.stderr
        files = [file for file in done.stdout.splitlines() if file.endswith(".mp4")]
        reproduced += [read_video(tmp_path / file)[0].tobytes() for file in files]
    shown = [read_video(files.mp4)[0].tobytes() for files in result.videos]
    assert {*saved, *shown} <= {*reproduced}
    names = list_saved_names(page)
    assert {*names, MANIFEST} == {file.name for file in DEFAULT_FOLDER.iterdir()}
    assert [files.mp4.name for files in result.videos] == names[: len(shown)]
    assert names[-1].endswith(".webp") == (tab in ("compare", "attention"))
    assert {file.suffix for file in find_clips(list_dataset_files(DEFAULT_FOLDER))} == {".mp4"}
    assert bool([*DEFAULT_FOLDER.glob("grid*.mp4")]) == (tab == "grid")


def test_random_seeds_are_recorded_and_no_video_is_replaced(session):
    page = create_page(session, PRIVATE)
    submit(page)
    seed = get_result(page).request.seed
    for steps in (1, 2):
        submit(page, seed=seed, num_inference_steps=steps)
    assert [record["seed"] for record in read_records().values()] == [seed, seed]


@pytest.mark.parametrize("tab", ["generate", "compare", "grid"])
def test_a_repeated_request_leaves_the_folder_unchanged(session, tab):
    page, contents = create_page(session, PRIVATE), []
    for _ in range(2):
        assert "Saved in" in submit(page, tab, "a car", "it falls", seed=3)
        contents.append({file: file.read_bytes() for file in DEFAULT_FOLDER.iterdir()})
    assert contents[0] == contents[1]


@pytest.mark.parametrize(
    ("tab", "change", "suffixes", "deleted"),
    [
        ("compare", {"seed": 31}, ["-seed-31"] * 2, 0),
        ("compare", {"num_inference_steps": 2}, ["-steps-2"] * 2, 1),
        ("grid", {"seed": 31}, ["-seed-31"] * 2, 0),
        ("generate", {"seed": 31}, ["-seed-31", "-seed-32"], 1),
    ],
)
def test_all_videos_get_a_suffix_if_one_name_is_taken(session, tab, change, suffixes, deleted):
    page = create_page(session, PRIVATE)
    form, options = (tab, "a car", "it falls\nit grows"), {"seed": 7, "repeat_times": 2}
    submit(page, *form, **options)
    first = [DEFAULT_FOLDER / name for name in read_records()]
    first[deleted].unlink()
    submit(page, *form, **options | change)
    expected = [f"{file.stem}{suffix}.mp4" for file, suffix in zip(first, suffixes, strict=True)]
    assert [*OutputFolder(DEFAULT_FOLDER).read_records()][2:] == expected


def test_the_motion_of_one_row_does_not_name_the_other_rows(session):
    page = create_page(session, PRIVATE)
    for motion in ("it grows", "it grows!"):  # the same words in a file name
        submit(page, "grid", "a car", f"it falls\n{motion}", seed=7)
    _, *cells = list_saved_names(page)
    falls, grows = (re.search(r"a-car-it-(\w+)-0(-[0-9a-f]+)\.mp4", name) for name in cells)
    assert (falls[1], grows[1], falls[2]) == ("falls", "grows", grows[2])


def test_a_new_video_does_not_inherit_the_figure_of_a_deleted_one(session):
    page = create_page(session, PRIVATE)
    submit(page, "attention", seed=7)
    (DEFAULT_FOLDER / list_saved_names(page)[0]).unlink()
    submit(page, "attention", seed=31)
    assert list_saved_names(page) == [f"1-a-car-falls-0-seed-31.{kind}" for kind in ("mp4", "webp")]


def test_evaluation_does_not_warn_about_a_saved_figure(session, caplog):
    submit(create_page(session, PRIVATE), "attention")
    assert len(list_videos(DEFAULT_FOLDER)) == 1
    assert "unused" not in caplog.text


def test_the_page_names_only_the_files_that_are_still_saved(session):
    page = create_page(session, PRIVATE)
    submit(page, "compare", seed=7)
    off, on, figure = list_saved_names(page)
    content = (DEFAULT_FOLDER / off).read_bytes()

    def render():
        html = "".join(map(str, page.requests.refresh(HTTP, KEY).values()))
        return html, re.findall('"file-name">(.*?)<', html)

    (DEFAULT_FOLDER / off).write_bytes(b"another video")
    html, names = render()
    assert names == [on, figure]
    assert "Part of this result is no longer in outputs/web." in html
    assert "All videos" not in html
    (DEFAULT_FOLDER / off).write_bytes(content)
    html, names = render()
    assert names == [off, on, figure]
    assert "Saved in outputs/web" in html


def test_a_corrected_video_is_saved_next_to_that_of_an_earlier_release(model, tmp_path):
    """Version 4 of the records corrected long videos whose windows do not overlap."""
    config = InferenceConfig(model=model, device="cpu", window_frames=4, window_stride=4)
    page = create_page(server.open_session(config, tmp_path / "served"), PRIVATE)
    submit(page, seed=3, num_frames=6)
    (record,) = read_records().values()
    earlier = DEFAULT_FOLDER / record["file"]
    corrected = earlier.read_bytes()
    earlier.write_bytes(b"other frames")
    record |= {"version": 3, "sha256": OutputFolder(DEFAULT_FOLDER).hash_file(earlier.name)}
    (DEFAULT_FOLDER / MANIFEST).write_text(json.dumps(record) + "\n")
    for _ in range(2):
        assert "Saved in" in submit(page, seed=3, num_frames=6)
        saved = [(DEFAULT_FOLDER / name).read_bytes() for name in read_records()]
        assert saved == [b"other frames", corrected]
        assert len((DEFAULT_FOLDER / MANIFEST).read_text().splitlines()) == 2


def test_a_full_history_and_a_closed_page_delete_no_saved_video(session):
    page = create_page(session, PRIVATE)
    for seed in range(HISTORY_LENGTH + 1):
        submit(page, seed=seed)
    page.requests.visitors[KEY].seen -= 3601
    page.requests.visitors.start_session("other", "other")
    assert not [*session.folder.rglob("*.mp4")]
    assert len(read_records()) == HISTORY_LENGTH + 1


@pytest.mark.parametrize(
    ("headers", "is_owner"),
    [
        ({}, True),
        ({"host": "localhost:7860", "origin": "http://localhost:7860"}, True),
        ({"host": "[::1]:7860"}, True),
        ({"host": "example.org"}, False),
        ({"host": "["}, False),
        ({"origin": "https://example.org"}, False),
        *(({name: "x"}, False) for name in ("forwarded", "via", "x-forwarded-for", "x-real-ip")),
    ],
)
def test_a_request_through_a_proxy_is_not_the_owners(headers, is_owner):
    assert PRIVATE.is_owner(HTTP.headers | headers) == is_owner


@pytest.mark.parametrize(
    ("saving", "http"), [(None, HTTP), (PRIVATE, PROXIED)], ids=["Space", "proxy"]
)
def test_videos_of_other_people_are_not_saved(session, saving, http):
    status = submit(create_page(session, saving), http=http)
    assert "1 video in" in status
    assert "Saved" not in status
    assert not Path("outputs").exists()


@pytest.mark.parametrize("out", [None, "kept"])
@pytest.mark.parametrize(
    "options", ["", "--host 0.0.0.0", "--share", "--auth ada:pw", "--root-path /demo"]
)
def test_the_terminal_says_whether_videos_are_saved(model, tmp_path, monkeypatch, options, out):
    build_page = Mock()
    monkeypatch.setattr(server, "build_page", build_page)
    monkeypatch.setattr(server, "_resolve_port", Mock())
    monkeypatch.setattr(server, "_launch", Mock())
    monkeypatch.setattr(server, "SHUTDOWN_SIGNALS", ())
    monkeypatch.setattr(server, "time", Mock(sleep=Mock(side_effect=KeyboardInterrupt)))
    arguments = [*options.split(), *(["--out", out] if out else [])]
    done = in_process.run(tmp_path, "web", "--model", model, *arguments)
    folder = out or (None if options else "outputs/web")
    assert (f"Saving videos to {folder}." if folder else "pass --out") in done.stdout
    saving = build_page.call_args.args[2]
    assert saving.get_folder(saving.is_owner(HTTP.headers)) == (folder and Path(folder))


@pytest.mark.parametrize("out", ["", "a.mp4", "s3://bucket/videos", "file"])
def test_out_must_be_a_local_folder(tmp_path, out):
    Path("file").touch()
    assert_one_line(in_process.run(tmp_path, "web", "--out", out), 2, "must be a local folder")


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.parametrize("fault", ["read-only", "full", "full manifest", "file"])
def test_a_video_that_cannot_be_saved_is_still_shown(
    session, tmp_path, monkeypatch, fault, is_owner
):
    out = tmp_path / "secret" / "videos"
    if fault == "file":
        out.parent.touch()
    else:
        owner, name, code = {
            "read-only": (OutputFolder, "prepare", errno.EROFS),
            "full": (OutputFolder, "write", errno.ENOSPC),
            "full manifest": (OutputFolder, "append_record", errno.ENOSPC),
        }[fault]
        monkeypatch.setattr(owner, name, Mock(side_effect=OSError(code, "Refused", str(out))))
    page = create_page(session, SavePolicy(out, is_private=is_owner))
    status = submit(page)
    assert "1 video in" in status
    assert "was not saved" in status
    assert ("secret" in status) == is_owner
    assert get_result(page).files_exist
    history = page.requests.refresh(HTTP, KEY)[page.layout.results.history]
    assert "All videos" not in history
    assert "· not saved" in history


def test_saving_continues_after_the_folder_is_deleted(session):
    page = create_page(session, PRIVATE)
    submit(page)
    shutil.rmtree("outputs")
    assert "Saved in" in submit(page)
    assert len(read_records()) == 1


def test_visitors_get_only_their_own_files_and_no_server_path(model, tmp_path):
    out = Path("archive")
    with (
        served(tmp_path / "served", model=model, saving=SavePolicy(out)) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=120) as http,
    ):
        config = http.get("/config").json()
        fields = {part["id"]: part["props"] for part in config["components"]}
        event, queued = find_submit_events(config)

        def generate(key, prompt):
            form = {"Prompt": prompt, "Steps": "1"}
            inputs = [fields[number] for number in event["inputs"][1:]]
            data = [key, *(form.get(field.get("label"), field.get("value")) for field in inputs)]
            body = {"fn_index": event["id"], "data": data, "session_hash": key}
            ticket = http.post("/gradio_api/run/predict", json=body).json()["data"][0]
            body |= {"fn_index": queued["id"], "data": [key, ticket]}
            http.post("/gradio_api/queue/join", json=body).raise_for_status()
            return http.get("/gradio_api/queue/data", params={"session_hash": key}).text

        first, second = generate("ada", "a frog"), generate("bob", "a car")
        assert "frog" not in second
        assert "Saved on the server" in first
        for hidden in (tmp_path.name, Path(model).parent.name, out.name):
            assert hidden not in first + str(config)
        assert http.get(re.search(r"gradio_api/file=[^\"\\]+mp4", first)[0]).status_code == 200
        names = [*read_records(out), "manifest.jsonl"]
        assert len(names) == 3
        for name in names:
            assert (out / name).is_file()
            for path in (name, f"{out}/{name}", f"%2E%2E/{out}/{name}", (out / name).resolve()):
                for route in ("file=", "file/"):
                    response = http.get(f"/gradio_api/{route}{path}", follow_redirects=True)
                    assert response.status_code in (403, 404)
                    assert "served" not in response.text
