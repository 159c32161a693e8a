"""Every result of the web UI has its own notes, and a stopped request keeps its saved videos."""

import re
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.data.video import read_video
from demo_t2v.inference.runner import Runner
from demo_t2v.visualization.frame_overlays import draw_attention
from demo_t2v.web import generation, request_events
from demo_t2v.web.examples import TINY_EXAMPLES
from demo_t2v.web.field_components import describe_fields
from demo_t2v.web.fields import RequestError
from demo_t2v.web.notes import collect_notes
from demo_t2v.web.routing import AUTO
from demo_t2v.web.saving import DEFAULT_FOLDER, SavePolicy
from demo_t2v.web.server import open_session
from demo_t2v.web.session import GenerationSession
from demo_t2v.web.video_names import describe_video
from helpers import in_process
from helpers.sensitive_model import save_sensitive_model
from helpers.web_events import HTTP, KEY, create_page, restore_paths, submit

TIGER = "a tiger runs to the left in the forest"
PRIVATE = SavePolicy(is_private=True)


@pytest.fixture(autouse=True)
def _work_in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what `open_session` overwrites


@pytest.fixture(scope="module")
def selector(tmp_path_factory):
    folder = tmp_path_factory.mktemp("selector")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADIO_TEMP_DIR", str(folder))
        return open_session(InferenceConfig(device="cpu"), folder, model_selector=True)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(save_sensitive_model(tmp_path_factory.mktemp("models") / "mine"))


def open_page(model, folder, saving=PRIVATE, **options):
    config = InferenceConfig(model=model, device="cpu", **options)
    return create_page(open_session(config, folder / "served"), saving)


def list_notes(session, prompt, motion="", selection=AUTO, **options):
    values = session.limits.get_initial_values(**options)
    request = session.read_form(selection, "decompose", prompt, motion, *values)
    return [*request.notes, *collect_notes(session.get_model(request.model), request)]


@pytest.mark.parametrize("example", TINY_EXAMPLES, ids=lambda example: example.name)
def test_an_example_has_no_notes(selector, example):
    assert list_notes(selector, example.prompt, example.motion_prompt) == []


@pytest.mark.parametrize(
    ("prompt", "motion", "options", "expected"),
    [
        (TIGER, "", {"speed": "fast"}, "“Speed” fast.*the action is unchanged"),
        (TIGER, "", {"speed": "slow"}, "Generated 'a tiger runs to the left slowly"),
        ("a dog runs, camera pans left", "", {}, "instead of 'a dog runs, camera pans left'"),
        (TIGER, "", {"speed": "slow", "motion_strength": 0}, "“Speed” has no effect"),
        (TIGER, "it jumps", {"motion_strength": 0}, "“Motion prompt” has no effect"),
        (TIGER, "", {"bypass_guidance_scale": 1, "motion_strength": 0}, "“Bypass.* no effect"),
        (TIGER, "it jumps", {"motion_crossfade": 2}, "crossfade” has no effect without a timeline"),
        (TIGER, "", {"guidance_interval": (0.2, 0.7)}, "“Guidance interval” has no effect"),
        (
            TIGER,
            "",
            {"guidance_scale": 3, "content_guidance_scale": 2, "motion_guidance_scale": 2},
            "“Guidance” has no effect",
        ),
    ],
)
def test_a_note_appears_every_time_and_only_for_its_request(
    selector, prompt, motion, options, expected
):
    for _ in range(2):
        notes = " ".join(list_notes(selector, prompt, motion, **options))
        assert re.search(expected, notes)
        assert "--" not in notes
    assert list_notes(selector, TIGER) == []


def test_fields_that_have_an_effect_get_no_note(selector):
    options = {"motion_crossfade": 2, "guidance_scale": 2, "guidance_interval": (0.2, 0.7)}
    assert list_notes(selector, TIGER, "0: it walks; 8: it jumps", **options) == []


def test_a_server_with_one_model_reports_unknown_words_every_time(selector, tmp_path):
    session = GenerationSession(selector.get_model("tiny"), tmp_path)
    for _ in range(2):
        notes = " ".join(list_notes(session, "a blue tiger runs", "it yodels", None))
        assert re.search("words: yodels.*the tiger is always orange", notes)


def test_a_grid_says_what_the_model_ignores(selector):
    values = selector.limits.get_initial_values()
    request = selector.read_form(AUTO, "grid", "a blue tiger", "it jumps", *values)
    assert "the tiger is always orange" in " ".join(request.notes)


@pytest.mark.parametrize("motion", ["", "0: it walks to the left; 8: it runs to the right"])
def test_a_speed_without_effect_gets_no_note_about_its_adverb(selector, motion):
    notes = list_notes(selector, TIGER, motion, speed="slow", motion_strength=0)
    assert notes
    assert all("no effect with a motion strength of 0" in note for note in notes)


def test_each_note_about_the_speed_of_a_timeline_names_its_row(selector):
    timeline = "0: it walks to the left; 6: it runs to the right; 12: it jumps"
    walk, run, jump = list_notes(selector, "a dog in the park", timeline, speed="fast")
    assert re.match("Row at frame 0, .*'it walks to the left quickly'", walk)
    assert re.match("Row at frame 6, 'it runs to the right': .*unchanged", run)
    assert re.match("Row at frame 12, 'it jumps': “Speed” has no effect", jump)
    assert list_notes(selector, "a dog in the park", timeline) == []


@pytest.mark.parametrize(
    ("prompt", "motion", "refused", "offered"),
    [
        ("a dog in the park", "a dog jumps", ["slow", "2", "0.5"], []),
        (TIGER, "", ["2", "0.5", "brisk"], ["slow", "fast"]),
        ("a frog bounces", "", ["2"], ["slow", "fast", "0.5", "1.45"]),
        ("a rocket takes off", "", ["slow", "2"], ["0.5", "1.45"]),
    ],
)
def test_a_refused_speed_offers_only_values_that_work(selector, prompt, motion, refused, offered):
    for speed in refused:
        with pytest.raises(RequestError, match="Clear Speed") as refusal:
            list_notes(selector, prompt, motion, speed=speed)
        advice = refusal.value.problem.replace(f"'{speed}'", "")
        assert re.findall(r"slow|fast|\d\.\d+", advice) == offered
    for speed in ("", *offered):
        list_notes(selector, prompt, motion, speed=speed)


def test_clearing_is_not_advised_if_the_server_sets_a_speed(tmp_path):
    session = open_session(InferenceConfig(model="tiny", device="cpu", speed="slow"), tmp_path)
    with pytest.raises(RequestError, match=r"'a dog jumps'\. Set Speed to normal\.$"):
        list_notes(session, "a dog jumps", selection=None)
    assert list_notes(session, "a dog jumps", selection=None, speed="normal") == []


@pytest.mark.parametrize(
    ("saving", "motion", "options", "name"),
    [
        (PRIVATE, "a tiger jumps", {}, "1-a-tiger-in-the-forest-a-tiger-jumps-0"),
        (None, "it jumps", {}, "demo-seed-1-a-tiger-in-the-forest-it-jumps-0"),
        (PRIVATE, "it jumps", {"motion_strength": 0}, f"1-{TIGER.replace(' ', '-')}-0"),
    ],
)
def test_a_file_name_has_the_motion_that_the_video_shows(selector, saving, motion, options, name):
    page, small = create_page(selector, saving), {"num_frames": 2, "width": 32, "height": 32}
    for seed in (1, 2) if saving else (1,):
        submit(page, "decompose", TIGER, motion, seed=seed, **small, **options)
    results = reversed(page.requests.visitors[KEY].history.results)
    expected = [f"{name}.mp4", f"{name}-seed-2.mp4"] if saving else [f"{name}.mp4"]
    assert [result.videos[0].mp4.name for result in results] == expected
    assert {file.name for file in DEFAULT_FOLDER.glob("*.mp4")} == {*(expected if saving else ())}


def test_a_long_prompt_leaves_room_for_the_motion_in_a_file_name():
    words = describe_video(f"{TIGER} at sunset, filmed on 35 mm film", "it jumps", 1, None)
    assert words == "a tiger runs to the left in the it jumps"


def test_a_speed_that_cannot_apply_is_refused_before_the_queue(selector):
    page = create_page(selector)
    page.requests.run = Mock(side_effect=AssertionError("The request was queued."))
    assert "only of actions that travel" in submit(page, "decompose", "a man waves", speed="fast")


def test_too_many_steps_for_a_scheduler_are_refused_before_the_queue(selector):
    page = create_page(selector)
    page.requests.run = Mock(side_effect=AssertionError("The request was queued."))
    assert "60" in submit(page, "generate", "a dog", scheduler="lcm", num_inference_steps=60)


def test_a_preset_whose_values_are_all_typed_gets_a_note(selector):
    typed = {"num_inference_steps": 3, "scheduler": "ddim", "guidance_interval": (0.2, 0.7)}
    notes = list_notes(selector, "a frog bounces", "", "sprites", preset="fast", **typed)
    assert any("“Preset” has no effect" in note for note in notes)


def test_the_help_of_speed_says_who_accepts_numbers(selector):
    helps = {name: describe_fields(selector, name)["speed"]["info"] for name in (AUTO, "tiny")}
    assert "only for the characters of sprites" in helps[AUTO]
    assert not re.search("number|multipl", helps["tiny"])


def test_the_attention_figure_names_both_prompts(model, tmp_path, monkeypatch):
    draw = Mock(wraps=draw_attention)
    monkeypatch.setattr(generation, "draw_attention", draw)
    submit(open_page(model, tmp_path, None), "attention", "a car", "it falls", speed="slow")
    *arguments, titles = draw.call_args.args
    assert titles == ["Prompt: a car", "Motion prompt: it falls", "Speed: slow"]
    plain, titled = draw_attention(*arguments), draw_attention(*arguments, ["W W " * 400])
    assert titled.width == plain.width
    assert np.asarray(titled)[: titled.height - plain.height].min() < 50
    assert draw_attention(*arguments, ["\u72d7"]) == draw_attention(*arguments, ["[...]"])


def stop_after_the_first_batch(page, monkeypatch):
    """Click Stop when the second batch starts, and return a function that awaits the status."""
    denoise, calls = Runner.denoise, []

    def stop_and_denoise(*arguments):
        calls.append(arguments)
        if len(calls) == 2:
            page.requests.stop(HTTP, KEY)
        return denoise(*arguments)

    threads = []
    create = request_events.threading.Thread
    start = Mock(side_effect=lambda **kwargs: threads.append(create(**kwargs)) or threads[-1])
    monkeypatch.setattr(request_events, "threading", SimpleNamespace(Thread=start))
    monkeypatch.setattr(Runner, "denoise", stop_and_denoise)

    def get_status():
        threads[0].join()
        shown = page.requests.poll(HTTP, KEY)
        assert not shown[page.layout.results.timer]["active"]
        return shown[page.layout.results.status]

    return get_status


@pytest.mark.parametrize("tab", ["generate", "compare", "grid"])
def test_stop_keeps_the_saved_videos_with_their_command(model, tmp_path, monkeypatch, tab):
    page = open_page(model, tmp_path, batch_size=1)
    get_status = stop_after_the_first_batch(page, monkeypatch)
    submit(page, tab, "a car", "it falls\nit grows", seed=3, repeat_times=2)
    assert "Stopped. Kept 1 of 2 videos" in get_status()
    (result,) = page.requests.visitors[KEY].history.results
    (saved,) = DEFAULT_FOLDER.glob("*.mp4")
    assert [file.path for file in result.saved_files] == [saved]
    assert result.videos[0].mp4.name == saved.name
    done = in_process.run(tmp_path, *restore_paths(result.command, model), "--batch-size", "1")
    reproduced = [read_video(tmp_path / file)[0].tobytes() for file in done.stdout.splitlines()]
    assert read_video(saved)[0].tobytes() in reproduced


def test_stop_keeps_nothing_on_a_server_for_other_people(model, tmp_path, monkeypatch):
    page = open_page(model, tmp_path, None)
    get_status = stop_after_the_first_batch(page, monkeypatch)
    submit(page, "compare")
    assert ">Stopped.<" in get_status()
    assert [*tmp_path.rglob("*.mp4")] == []


def test_a_poll_cannot_overtake_the_progress_stream(model, tmp_path, monkeypatch):
    page = open_page(model, tmp_path)
    page.requests.visitors[KEY].submit(Mock())
    assert "Waiting" in str(page.requests.poll(HTTP, KEY).values())
    monkeypatch.setattr(request_events, "has_progress_stream", lambda _: True)
    assert "Waiting" not in str(page.requests.poll(HTTP, KEY).values())
