"""Browser tests of typed text, notes and saved files. Text is typed key by key."""

import re
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.shell import split_command
from demo_t2v.data.video import read_video
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.visualization import frame_overlays
from demo_t2v.web import generation
from demo_t2v.web.error_messages import SERVER_ERROR
from demo_t2v.web.examples import EXAMPLE_SEED, TINY_EXAMPLES
from demo_t2v.web.generation import GenerationTask
from demo_t2v.web.saving import SavePolicy
from helpers import in_process
from helpers.browser import (
    NO_PLAYBACK,
    Visitor,
    chromium,
    delayed,
    needs_chromium,
    reset_after_failure,
    served,
)

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = [needs_chromium, pytest.mark.slow]

DOG = "a dog in the park"
TIMELINE = "0: a dog walks; 8: a dog jumps"
SMALL = {"Steps": 1, "Width": 32, "Height": 32}


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    return tmp_path_factory.mktemp("saved")


@pytest.fixture(scope="module")
def window(tmp_path_factory, out):
    folder, saving = tmp_path_factory.mktemp("page"), SavePolicy(out, is_private=True)
    with served(folder, model_selector=True, saving=saving) as address, chromium() as browser:
        context = browser.new_context(viewport={"width": 1280, "height": 1000})
        context.add_init_script(NO_PLAYBACK)
        visitor = Visitor(context.new_page(), address)
        visitor.page.on("response", lambda r: r.status < 500 or visitor.errors.append(r.url))
        yield visitor


@pytest.fixture
def visitor(window, request):
    """The shared page, in the Motion control tab with small settings and no motion prompt."""
    window.reset_form(**SMALL, Prompt=DOG)
    with reset_after_failure(request, window):
        yield window
    errors, window.errors = window.errors, []
    assert errors == []


@pytest.fixture
def hold(monkeypatch):
    """`hold.before(name, n)` holds the nth call of a `GenerationTask` method until `release`."""
    reached, released = threading.Event(), threading.Event()

    def before(name, number):
        method, calls = getattr(GenerationTask, name), []

        def wait_and_call(*arguments):
            calls.append(name)
            if len(calls) == number:
                reached.set()
                released.wait()
            return method(*arguments)

        monkeypatch.setattr(GenerationTask, name, wait_and_call)

    def wait(visitor):
        for _ in range(1200):
            if reached.is_set():
                return
            visitor.page.wait_for_timeout(100)
        pytest.fail("The generation did not get that far.")

    yield SimpleNamespace(before=before, wait=wait, release=released.set)
    released.set()


def button(visitor, name):
    return visitor.page.get_by_role("button", name=name, exact=True).first


def type_into(visitor, label, text):
    """Replace the text of a box, as a person does."""
    visitor.field(label).select_text()
    visitor.page.keyboard.press("Backspace")
    visitor.page.keyboard.type(text)
    expect(visitor.field(label)).to_have_value(text)


def get_one_click_motion(visitor):
    return visitor.page.locator("#motions button", has_text="a dog jumps")


def start(visitor):
    visitor.open_tab.locator("button.start").click()


def submit(visitor, clicked=None):
    """Click a button, by default the open tab's, and return the status once the request ends."""
    return visitor.submit((clicked or visitor.open_tab.locator("button.start")).click)


def expect_motion(visitor, text):
    expect(visitor.field("Motion prompt")).to_have_value(text)


def list_names(visitor):
    return visitor.panel.locator(".file-name").all_inner_texts()


def list_history(visitor):
    visitor.tab("History")
    return visitor.open_tab.locator("[data-result]")


def test_typed_rows_stay_while_the_prompt_is_retyped(visitor):
    type_into(visitor, "Prompt", "a dog jumps")
    type_into(visitor, "Motion prompt", TIMELINE)
    for prompt in (DOG, "a dog walks in the park"):  # the second passes through the first row
        type_into(visitor, "Prompt", prompt)
        expect_motion(visitor, TIMELINE)
    expect(visitor.field("Motion 2")).to_have_value("a dog jumps")
    expect(visitor.page.locator(".timeline-head span:visible")).to_have_text(["Frame", "Motion"])


@pytest.mark.extended
@pytest.mark.parametrize("box", ["Motion", "Motion prompt"])
def test_a_copied_row_follows_the_prompt_until_it_is_edited(visitor, box):
    button(visitor, "Add motion").click()
    visitor.page.keyboard.type("a cat")
    type_into(visitor, "Prompt", "a cat runs; fast")
    expect_motion(visitor, "0: a cat runs, fast; 8: a cat")
    visitor.tab("Generate")
    type_into(visitor, "Prompt", "a cat sits")
    visitor.tab("Motion control")
    expect_motion(visitor, "0: a cat sits; 8: a cat")
    type_into(visitor, box, "a cat sits" if box == "Motion" else "0: a cat sits; 8: a cat")
    type_into(visitor, "Prompt", "a cat sits down")
    expect_motion(visitor, "0: a cat sits; 8: a cat")


@pytest.mark.extended
def test_a_speed_without_effect_gets_a_note_every_time(visitor):
    visitor.settings(Frames=2, Seed=1, Prompt="a tiger runs to the left in the forest")
    assert "Speed" not in submit(visitor)
    type_into(visitor, "Speed", "fast")
    for _ in range(2):
        assert re.search("“Speed” fast.*the action is unchanged", submit(visitor))
    type_into(visitor, "Motion crossfade", "1")
    assert "“Motion crossfade” has no effect without a timeline" in submit(visitor)
    type_into(visitor, "Motion strength", "0")
    assert "“Speed” has no effect with a motion strength of 0" in submit(visitor)


@pytest.mark.parametrize("undo", [pytest.param("key", marks=pytest.mark.extended), "button"])
def test_a_one_click_motion_can_be_undone(visitor, undo):
    visitor.page.get_by_role("radio", name="toys").check()
    visitor.settings(Frames=2)
    visitor.field("Prompt").fill(prompt := "a cute dog runs quickly in the park")
    type_into(visitor, "Motion prompt", "it dances slowly")
    assert "Generated 'a dog in the park' instead" in submit(visitor, get_one_click_motion(visitor))
    expect_motion(visitor, "a dog jumps")
    if undo == "key":
        visitor.field("Motion prompt").press("ControlOrMeta+z")
    else:
        button(visitor, "Undo one-click motion").click()
    expect_motion(visitor, "it dances slowly")
    expect(visitor.field("Prompt")).to_have_value(prompt)
    expect(button(visitor, "Undo one-click motion")).to_be_hidden()
    visitor.field("Motion prompt").press("ControlOrMeta+Shift+z")
    expect_motion(visitor, "a dog jumps")
    visitor.field("Motion prompt").press("ControlOrMeta+z")
    expect_motion(visitor, "it dances slowly")


@pytest.mark.extended
def test_text_typed_after_a_one_click_motion_stays(visitor):
    visitor.settings(Frames=2, Seed=31)
    with delayed(visitor, "/run/", '"a dog jumps"') as wait:
        get_one_click_motion(visitor).click()
        held = wait()
        type_into(visitor, "Motion prompt", "it sits")
        held.continue_()
    expect(visitor.status).to_contain_text("seed 31")
    assert "--motion-prompt=a dog jumps" in visitor.command
    expect_motion(visitor, "it sits")


def test_a_click_that_cannot_be_applied_says_why(visitor):
    type_into(visitor, "Motion prompt", "it walks; it jumps")
    button(visitor, "Add motion").click()
    expect(visitor.open_tab).to_contain_text("cannot be split into rows")
    assert "cannot be split into rows" in submit(visitor, get_one_click_motion(visitor))
    expect_motion(visitor, "it walks; it jumps")


@pytest.mark.extended
def test_a_refused_one_click_motion_changes_nothing(visitor):
    visitor.field("Motion prompt").fill(TIMELINE)
    type_into(visitor, "Motion strength", "9")
    for _ in range(2):
        assert "Motion strength must be" in submit(visitor, get_one_click_motion(visitor))
    expect_motion(visitor, TIMELINE)
    type_into(visitor, "Motion strength", "1")
    assert "1 video in" in submit(visitor, get_one_click_motion(visitor))
    expect_motion(visitor, f"{TIMELINE}; 12: a dog jumps")


@pytest.mark.extended
def test_toys_reports_the_action_that_a_typed_motion_replaces(visitor, out, tmp_path):
    visitor.page.get_by_role("radio", name="toys").check()
    visitor.settings(Frames=2)
    visitor.field("Prompt").fill("a dog runs in the park")
    type_into(visitor, "Motion prompt", "it jumps")
    assert "Removed the action from the prompt" in submit(visitor)
    expect(visitor.field("Prompt")).to_have_value("a dog runs in the park")
    _, *arguments = split_command(visitor.command)
    assert arguments[1] == DOG
    reproduced = tmp_path / in_process.run(tmp_path, *arguments).stdout.strip()
    assert (read_video(reproduced)[0] == read_video(out / list_names(visitor)[0])[0]).all()


def test_the_file_names_of_compare_say_off_and_on(visitor, out):
    visitor.settings(Frames=2, Seed=7)
    visitor.tab("Generate")
    submit(visitor)  # the same video as with the motion branch on
    visitor.tab("Compare")
    assert "2 videos in" in submit(visitor)
    records = OutputFolder(out).read_records()
    for name, state, strength in zip(list_names(visitor)[:2], ("off", "on"), (0, 1), strict=True):
        assert name.startswith(f"motion-{state}-a-dog")
        assert records[name]["settings"]["motion_strength"] == strength


@pytest.mark.extended
def test_both_files_of_a_comparison_have_the_same_suffix(visitor, hold, out):
    visitor.settings(Frames=2, Seed=7, Prompt="a cat in the park")
    visitor.tab("Compare")
    hold.before("_after_step", 2)
    start(visitor)
    hold.wait(visitor)
    visitor.stop()
    hold.release()
    expect(visitor.status).to_contain_text("Kept 1 of 2 videos")
    visitor.settings(Seed=31)
    submit(visitor)
    off, on = (f"motion-{state}-a-cat-in-the-park-0" for state in ("off", "on"))
    assert list_names(visitor) == [f"{off}-seed-31.mp4", f"{on}-seed-31.mp4", f"{on}-seed-31.webp"]
    seeds = {
        n: r["seed"] for n, r in OutputFolder(out).read_records().items() if off in n or on in n
    }
    assert seeds == {f"{off}.mp4": 7, f"{off}-seed-31.mp4": 31, f"{on}-seed-31.mp4": 31}


def test_history_does_not_name_a_file_that_holds_another_video(visitor, out):
    visitor.settings(Frames=2, Seed=91, Prompt="a horse in the park")
    submit(visitor)
    (name,) = list_names(visitor)
    (out / name).unlink()
    visitor.settings(Seed=92)
    assert "Saved in" in submit(visitor)
    assert list_names(visitor) == [name]
    entries = list_history(visitor)
    expect(entries.nth(0)).not_to_contain_text("not saved")
    expect(entries.nth(1)).to_contain_text("not saved")
    entries.nth(1).click()
    expect(visitor.status).to_contain_text(re.compile("seed 91.*no longer in .*Download it"))
    expect(visitor.panel).not_to_contain_text(re.compile(f"Saved in|{name}"))
    for kind in ("MP4", "GIF"):
        link = visitor.panel.get_by_role("link", name=f"Download {kind}")
        offered = link.get_attribute("download")
        with visitor.page.expect_download() as download:
            link.click()
        assert download.value.suggested_filename == offered
        assert offered[:-4] != name[:-4]


def test_the_attention_figure_is_saved_next_to_its_video(visitor, out):
    visitor.settings(Frames=2)
    visitor.tab("Attention maps")
    assert "Saved in" in submit(visitor)
    video, figure = list_names(visitor)
    assert out / figure == (out / video).with_suffix(".webp")
    saved = hash_path(out / figure)
    (out / figure).unlink()
    with visitor.page.expect_download() as download:
        visitor.panel.get_by_role("link", name="Download attention maps").click()
    assert download.value.suggested_filename == figure
    assert download.value.path().read_bytes()[8:12] == b"WEBP"
    assert hash_path(download.value.path()) == saved
    # A download refreshes the status, which also explains a download that fails.
    expect(visitor.status).to_contain_text("Part of this result is no longer")


def test_the_attention_figure_names_the_prompt_that_was_generated(visitor, monkeypatch):
    draw = Mock(wraps=generation.draw_attention)
    monkeypatch.setattr(generation, "draw_attention", draw)
    timeline = "0: it walks to the right; 1: it jumps"
    visitor.settings(**{"Frames": 2, "Speed": "slow", "Motion prompt": timeline})
    visitor.tab("Attention maps")
    submit(visitor)
    expect(visitor.panel.locator("img.attention")).to_be_visible()
    generated = "0: it walks to the right slowly; 1: it jumps"
    assert draw.call_args.args[-1] == [f"Prompt: {DOG}", f"Motion prompt: {generated}"]


@pytest.mark.extended
def test_auto_uses_one_model_for_every_speed_factor(visitor):
    prompts = {"Prompt": "a car on the sand", "Motion prompt": "it moves to the right"}
    visitor.settings(Frames=2, Width=64, Height=64, **prompts)
    for speed in ("0.5", "1", "1.45"):
        visitor.settings(Speed=speed)
        assert re.match("1 video in .* · sprites", submit(visitor))
        assert f"--speed={speed}x" in visitor.command


@pytest.mark.extended
def test_the_label_of_a_row_fits_all_columns(visitor, monkeypatch):
    write = Mock(wraps=generation.write_grid_video)
    monkeypatch.setattr(generation, "write_grid_video", write)
    visitor.settings(Frames=2)
    visitor.tab("Grid")
    visitor.page.get_by_role("radio", name="sprites").check()
    expect(visitor.field("Motion prompts")).to_have_value("moves up\nmoves to the left")
    visitor.page.get_by_role("radio", name="Auto").check()
    expect(visitor.field("Content prompts")).to_have_value(re.compile(f"^{DOG}"))
    visitor.field("Content prompts").fill(f"{DOG}\na car in the city")
    visitor.field("Motion prompts").fill("left\nright")
    assert "not trained" not in submit(visitor)
    labels = [label for _, label in write.call_args.args[0].rows]
    assert labels == ["it moves to the left", "it moves to the right"]
    assert re.findall("--motion=([a-z ]+)", visitor.command) == labels


@pytest.mark.extended
def test_the_focus_moves_to_the_result_if_its_control_vanishes(visitor, hold):
    visitor.settings(Frames=2)
    submit(visitor)
    list_history(visitor).first.press("Enter")
    expect(visitor.open_tab.locator("button.start")).to_be_visible()
    expect(visitor.page.get_by_role("region", name="Result")).to_be_focused()
    visitor.page.keyboard.press("Tab")
    expect(visitor.panel.locator("video")).to_be_focused()
    command = visitor.panel.get_by_role("textbox", name="Command to reproduce")
    expect(command).to_have_value(re.compile("^demo-t2v generate"))
    hold.before("_after_step", 1)
    start(visitor)
    hold.wait(visitor)
    button(visitor, "Stop").press("Enter")
    expect(visitor.status).to_contain_text("Stopped.")
    expect(visitor.panel).to_be_focused()


def test_the_page_and_the_download_name_the_saved_file(visitor, out):
    visitor.tab("Generate")
    visitor.settings(Frames=2)
    for seed in (81, 82):
        type_into(visitor, "Seed", str(seed))
        submit(visitor)
        (name,) = list_names(visitor)
        assert OutputFolder(out).read_records()[name]["seed"] == seed
        with visitor.page.expect_download() as download:
            visitor.panel.get_by_role("link", name="Download MP4").click()
        assert download.value.suggested_filename == name
    list_history(visitor).nth(1).click()
    expect(visitor.status).to_contain_text("seed 81")
    type_into(visitor, "Seed", "5")
    button(visitor, "Last seed").click()
    expect(visitor.field("Seed")).to_have_value("81")


@pytest.mark.parametrize(
    ("tab", "method", "kept"),
    [
        pytest.param("Compare", "_after_step", "1 of 2", marks=pytest.mark.extended),
        ("Generate", "_write_video_files", "3"),
    ],
)
def test_stop_shows_the_videos_that_were_kept(visitor, hold, out, tab, method, kept):
    before = {*out.glob("*.mp4")}
    visitor.tab(tab)
    visitor.settings(Frames=2, Videos=3)
    hold.before(method, 2)
    start(visitor)
    hold.wait(visitor)
    visitor.stop()
    hold.release()
    expect(visitor.status).to_contain_text(f"Stopped. Kept {kept} videos")
    expect(visitor.panel.locator("video:visible")).to_have_count(int(kept[0]))
    assert {out / name for name in list_names(visitor)} == {*out.glob("*.mp4")} - before
    seed = re.search(r"seed \d+", visitor.status.inner_text())[0]
    expect(list_history(visitor).first).to_contain_text(seed)


def test_a_field_of_another_tab_does_not_block_generate(visitor):
    type_into(visitor, "Motion strength", "9")
    type_into(visitor, "Motion prompt", "it jumps")
    visitor.tab("Generate")
    visitor.settings(Frames=2)
    assert re.search("1 video in.*: Motion prompt, Motion strength", submit(visitor), re.S)
    button(visitor, "Reset settings").click()
    expect(visitor.field("Steps")).to_have_value("")
    visitor.settings(**SMALL, Frames=2)
    assert "ignores your" not in submit(visitor)


@pytest.mark.extended
def test_invalid_input_does_not_wait_and_notes_stay_with_their_visitor(visitor, hold):
    other = visitor.popup(visitor.address)
    other.settings(**SMALL, Frames=2)
    type_into(visitor, "Prompt", "a deer runs")
    visitor.settings(Frames=2)
    hold.before("_after_step", 1)
    start(visitor)
    hold.wait(visitor)
    joins = []
    other.page.on("request", lambda sent: "/queue/join" in sent.url and joins.append(sent))
    type_into(other, "Prompt", "")
    assert "Enter a prompt" in submit(other)
    other.field("Prompt").fill(DOG)
    start(other)
    expect(other.status).to_contain_text("queue: 1/1")
    assert len(joins) == 1
    hold.release()
    expect(other.status).to_contain_text("1 video in")
    expect(visitor.status).to_contain_text("instead of 'a deer runs'")
    assert "deer" not in other.page.locator("#result").inner_html()
    assert other.errors == []
    other.page.close()


@pytest.mark.extended
def test_a_history_entry_replaces_the_preview(visitor, hold):
    visitor.settings(Frames=2, Seed=121)
    submit(visitor)
    visitor.settings(Steps=7, Seed=122)
    hold.before("_after_step", 7)
    start(visitor)
    preview = visitor.panel.get_by_alt_text("Preview of video 1")
    expect(preview).to_be_visible()
    list_history(visitor).first.click()
    expect(visitor.field("Seed")).to_have_value("121")
    expect(visitor.panel.locator("video")).to_be_visible()
    expect(preview).to_be_hidden()
    assert "--seed 121 " in visitor.command
    hold.release()
    expect(visitor.status).to_contain_text("seed 122")


def test_an_example_keeps_typed_values(visitor):
    typed = {"Steps": "3", "Frames per second": "5", "Motion prompt": "it dances"}
    for label, text in typed.items():
        type_into(visitor, label, text)
    button(visitor, TINY_EXAMPLES[1].name).click()
    expect(visitor.field("Seed")).to_have_value(str(EXAMPLE_SEED))
    visitor.tab("Motion control")
    assert {label: visitor.field(label).input_value() for label in typed} == typed


def test_a_grid_keeps_a_motion_that_only_a_later_column_can_perform(visitor):
    visitor.settings(Frames=2)
    visitor.tab("Grid")
    visitor.field("Content prompts").fill(f"{DOG}\na woman on the beach")
    visitor.field("Motion prompts").fill("she waves\nshe dances")
    status = submit(visitor)
    assert re.findall("--motion=([a-z ]+)", visitor.command) == ["it waves", "it dances"]
    assert re.findall("not trained on '(.*?)'.*'(.*?)'", status) == [(DOG, "it waves")]


@pytest.mark.extended
def test_the_previous_result_is_marked_after_a_stop_or_an_error(visitor, hold, monkeypatch):
    visitor.settings(Frames=2, Seed=41, Prompt="a deer runs")
    submit(visitor)
    previous = re.compile("^Previous result · seed 41.*instead of 'a deer runs'")
    visitor.settings(Seed="x", Prompt=DOG)
    assert submit(visitor).startswith("Seed must be")
    expect(visitor.status.locator(".previous")).to_have_text(previous)
    visitor.settings(Seed=42)
    hold.before("_after_step", 1)
    start(visitor)
    hold.wait(visitor)
    visitor.stop()
    hold.release()
    expect(visitor.status.locator(".previous")).to_have_text(previous)
    error = RuntimeError("Cannot read /srv/Doe, Jane/m.bin")
    monkeypatch.setattr(GenerationTask, "run", Mock(side_effect=error))
    assert submit(visitor).startswith(SERVER_ERROR)
    expect(visitor.status.locator(".previous")).to_have_text(previous)


@pytest.mark.extended
def test_captions_name_the_settings_that_differ(visitor):
    visitor.settings(Frames=2, Seed=7, Prompt="a cat sits in the snow", Guidance=2)
    for change in ({}, {"Guidance": 3}, {"Frames per second": 5}):
        visitor.settings(**change)
        submit(visitor)
    captions = list_history(visitor).all_inner_texts()[:3]
    assert [caption.partition("seed 7 · 1 step · ")[2] for caption in captions] == [
        "frames per second 5 · guidance 3",
        "frames per second 8 · guidance 3",
        "frames per second 8 · guidance 2",
    ]


@pytest.mark.extended
def test_the_opening_page_has_a_last_seed_and_a_reload_shows_changed_settings(visitor):
    visitor.reopen()
    button(visitor, "Last seed").click()
    expect(visitor.field("Seed")).to_have_value(str(EXAMPLE_SEED))
    visitor.settings(Steps=3, Frames=8, Guidance=2)
    visitor.advanced_settings()
    type_into(visitor, "Step cache interval", "4")
    titles = visitor.page.locator("#form .label-wrap > span:first-child")
    changed = [
        "Settings: Steps 3, Frames 8, Guidance 2",
        "Advanced settings: Step cache interval 4",
    ]
    expect(titles).to_have_text(changed)
    visitor.page.reload()
    expect(titles).to_have_text(changed)
    expect(visitor.field("Steps")).to_be_hidden()
    button(visitor, "Reset settings").click()
    expect(titles).to_have_text(["Settings", "Advanced settings"])


@pytest.mark.extended
def test_the_default_speed_can_be_typed(visitor):
    visitor.settings(Frames=2)
    expect(visitor.field("Speed")).to_have_attribute("placeholder", "Default: normal")
    for speed in ("normal", "1"):
        type_into(visitor, "Speed", speed)
        assert submit(visitor).startswith("1 video in")
        assert "--speed" not in visitor.command


def test_the_placeholder_of_a_new_row_is_gray(visitor):
    button(visitor, "Add motion").click()
    color = "(box, part) => getComputedStyle(box, part).color"
    gray = visitor.field("Seed").evaluate(color, "::placeholder")
    row = visitor.field("Motion 2")
    assert row.evaluate(color, "::placeholder") == gray != row.evaluate(color)


@pytest.mark.extended
def test_the_attention_figure_shows_the_whole_timeline(visitor, monkeypatch):
    render = Mock(wraps=frame_overlays._render_text)
    monkeypatch.setattr(frame_overlays, "_render_text", render)
    timeline = (
        "0: it walks to the right; 5: it jumps; 11: it walks to the left and then it sits down"
    )
    visitor.tab("Attention maps")
    visitor.field("Motion prompt").fill(timeline)
    submit(visitor)
    expect(visitor.panel.locator("img.attention")).to_be_visible()
    assert timeline in " ".join(call.args[0] for call in render.call_args_list)
