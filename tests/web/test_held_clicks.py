"""Browser tests of the form with the model Auto. Clicks are held, as a person holds them."""

import re
import shutil
import time
from functools import partial
from urllib.parse import urlsplit

import pytest

from demo_t2v.core.shell import split_command
from demo_t2v.data.video import read_video
from demo_t2v.web.saving import SavePolicy
from helpers import in_process
from helpers.browser import (
    NO_PLAYBACK,
    Visitor,
    chromium,
    needs_chromium,
    reset_after_failure,
    served,
)
from helpers.variations import extended

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = [needs_chromium, pytest.mark.slow]

DOG = "a dog in the park"
SMALL = {"Steps": 1, "Width": 32, "Height": 32}


@pytest.fixture(scope="module")
def context():
    with chromium() as browser:
        context = browser.new_context(viewport={"width": 1280, "height": 1000})
        context.add_init_script(NO_PLAYBACK)
        yield context


@pytest.fixture(scope="module")
def window(context, tmp_path_factory):
    with served(tmp_path_factory.mktemp("page"), model_selector=True) as address:
        visitor = Visitor(context.new_page(), address)
        visitor.page.on("response", lambda r: r.status < 500 or visitor.errors.append(r.url))
        yield visitor
        visitor.page.close()


@pytest.fixture
def visitor(window, request):
    """The shared page, in the Motion control tab with small settings and no motion prompt."""
    window.reset_form(**SMALL, Prompt=DOG)
    with reset_after_failure(request, window):
        yield window
    errors, window.errors = window.errors, []
    assert errors == []


def type_into(visitor, label, text):
    visitor.field(label).fill("")
    visitor.page.keyboard.type(text)


def click(visitor, button):
    """Hold the mouse button for 150 ms, without waiting for the page to settle first."""
    if isinstance(button, str):
        button = visitor.page.get_by_role("button", name=button, exact=True).first
    x, y = button.evaluate(
        """button => {
            button.scrollIntoView({ block: 'nearest' });
            const { x, y, width, height } = button.getBoundingClientRect();
            return [x + width / 2, y + height / 2];
        }"""
    )
    visitor.page.mouse.click(x, y, delay=150)


def click_twice(visitor, button, pointer):
    """Click one point twice. The events carry their times, which a busy machine would stretch."""
    button.scroll_into_view_if_needed()
    box = button.bounding_box()
    point = {"x": box["x"] + box["width"] - 20, "y": box["y"] + box["height"] / 2}
    session, now = visitor.page.context.new_cdp_session(visitor.page), time.time()
    session.send("Emulation.setTouchEmulationEnabled", {"enabled": pointer == "touch"})
    for number, is_down in enumerate([True, False] * 2):
        if pointer == "touch":
            kind = "touchStart" if is_down else "touchEnd"
            method, event = "Input.dispatchTouchEvent", {"touchPoints": [point] * is_down}
        else:
            kind = "mousePressed" if is_down else "mouseReleased"
            count = 1 + number // 2 if pointer == "mouse" else 1
            method, event = (
                "Input.dispatchMouseEvent",
                point | {"button": "left", "clickCount": count},
            )
        session.send(method, event | {"type": kind, "timestamp": now + 0.07 * number})
    session.detach()


def submit(visitor, action=None):
    """Click the open tab's button or call `action`, and wait until the request has ended."""
    return visitor.submit(
        action or partial(click, visitor, visitor.open_tab.locator("button.start"))
    )


def expect_timeline(visitor, text):
    """Check the text and the rows, also after the server's replies have arrived."""
    for delay in (500, 0):
        expect(visitor.field("Motion prompt")).to_have_value(text)
        visitor.page.wait_for_timeout(delay)
    cells = visitor.page.locator(".timeline-row input").evaluate_all("all => all.map(c => c.value)")
    assert cells == re.split("[:;] ", text)


def list_history(visitor):
    visitor.tab("History")
    return visitor.open_tab.get_by_role("button", name=re.compile("Thumbnail"))


@pytest.mark.parametrize("tab", ["Motion control", extended("Generate"), extended("Grid")])
def test_auto_uses_typed_values_that_equal_a_default(visitor, tab):
    visitor.settings(**{"Prompt": "a frog on the grass", "Motion prompt": "it bounces"})
    visitor.settings(Guidance=4, Frames=2, Width=64, Height=64)  # the minimum for sprites
    type_into(visitor, "Content guidance", "1")
    if tab == "Generate":
        visitor.settings(Prompt="a frog bounces on the grass")
    visitor.tab(tab)
    if tab == "Grid":
        visitor.settings(**{"Content prompts": "a frog", "Motion prompts": "it bounces"})
    if tab != "Motion control":
        type_into(visitor, "Guidance", "1")
    assert "sprites" in submit(visitor)
    wanted = "--guidance 4 .*--content-guidance 1" if tab == "Motion control" else "--guidance 1"
    assert re.search(f"{wanted}( |$)", visitor.command)


@pytest.mark.parametrize(
    ("button", "timeline"),
    [("Add motion", "0: it runs; 8: it sits; 12: "), extended("Remove", "0: it sits")],
)
def test_timeline_buttons_act_on_the_text_just_typed(visitor, button, timeline):
    visitor.field("Motion prompt").fill("0: it walks; 8: it jumps")
    visitor.field("Prompt").focus()
    type_into(visitor, "Motion prompt", "0: it runs; 8: it sits")
    click(visitor, button)
    expect_timeline(visitor, timeline)


@pytest.mark.extended
def test_a_double_click_acts_only_on_the_first_control(visitor):
    """Each click moves another control under the pointer. Some devices count no clicks."""
    three = "0: it walks; 4: it sits; 8: it jumps"
    remove = visitor.page.locator(".timeline-row button")
    for pointer, button, timeline in (
        ("mouse", remove.nth(1), "0: it walks; 8: it jumps"),
        ("touch", remove.nth(1), "0: it walks; 8: it jumps"),
        ("uncounted", remove.nth(2), "0: it walks; 4: it sits"),
        ("mouse", visitor.page.get_by_role("button", name="Add motion"), f"{three}; 12: "),
    ):
        visitor.field("Motion prompt").fill(three)
        click_twice(visitor, button, pointer)
        expect_timeline(visitor, timeline)
    expect(visitor.field("Motion 4")).to_be_focused()
    remove.last.press("Enter")
    visitor.page.keyboard.press("Enter")  # the focus has moved to the previous row
    expect_timeline(visitor, "0: it walks; 4: it sits")


def test_timeline_just_typed_is_generated(visitor):
    type_into(visitor, "Motion prompt", "0: it walks; 8: it jumps")
    assert "1 video in" in submit(visitor)
    assert "--motion-prompt=0: it walks; 8: it jumps" in visitor.command


@pytest.mark.extended
def test_an_emptied_box_follows_the_default(visitor):
    visitor.settings(Guidance=3, Frames=2)
    for label in ("Guidance", "Steps"):
        type_into(visitor, label, "")
        click(visitor, visitor.field("Prompt"))
        expect(visitor.field(label)).to_have_attribute("placeholder", re.compile(r"Default: \d"))
    steps = visitor.field("Steps").get_attribute("placeholder").split()[1]
    assert "1 video in" in submit(visitor)
    assert re.search(f"--steps {steps} .*--guidance 1( |$)", visitor.command)


@pytest.mark.parametrize(
    ("label", "texts", "expected"),
    [
        extended("Guidance", ("0", "50"), "a number from 1 to 20"),
        extended("Steps", ("0", "-3", "500"), "an integer from 1 to 100"),
        ("Seed", ("1-2", "1e", "1.5"), "an integer from 0 to 9007199254740991"),
    ],
)
def test_an_invalid_value_is_named_and_stays(visitor, label, texts, expected):
    for text in texts:
        type_into(visitor, label, text)
        assert f"{label} must be {expected}, but got '{text}'." in submit(visitor)
        expect(visitor.field(label)).to_have_value(text)


def test_typed_values_stay_until_they_are_reset(visitor):
    typed = {"Steps": "3", "Frames": "6", "Motion strength": "1.5"}
    for label, text in typed.items():
        type_into(visitor, label, text)
    for model, guidance in (("Auto", "1 (sprites: 2.5)"), ("sprites", "2.5"), ("tiny", "1")):
        click(visitor, visitor.page.get_by_role("radio", name=model))
        expect(visitor.field("Guidance")).to_have_attribute("placeholder", f"Default: {guidance}")
        assert {label: visitor.field(label).input_value() for label in typed} == typed
    click(visitor, "Reset settings")
    for label in typed:
        expect(visitor.field(label)).to_have_value("")


@pytest.mark.extended
def test_history_stays_when_the_address_is_opened_again(visitor):
    visitor.settings(Seed=41, Frames=2)
    submit(visitor)
    visitor.open()
    expect(list_history(visitor).first).to_contain_text("seed 41 · 1 step")
    expect(list_history(visitor).first).not_to_contain_text("1 steps")


@pytest.mark.extended
def test_a_timeline_that_is_loaded_in_another_tab_gets_its_rows(visitor):
    visitor.settings(**{"Frames": 2, "Motion prompt": "0: it walks; 1: it sits"})
    visitor.tab("Generate")
    submit(visitor)
    visitor.tab("Motion control")
    type_into(visitor, "Motion prompt", "it jumps")
    list_history(visitor).first.click()
    expect(visitor.open_tab.locator("button.start")).to_have_text("Generate")
    visitor.tab("Motion control")
    expect_timeline(visitor, "0: it walks; 1: it sits")


@pytest.mark.extended
def test_compare_commands_work_after_a_change_of_steps(visitor, tmp_path):
    visitor.tab("Compare")
    visitor.settings(Seed=5, Frames=2)
    for steps in "12":
        type_into(visitor, "Steps", steps)
        assert "2 videos in" in submit(visitor)
        links = visitor.panel.get_by_role("link", name="Download MP4").all()
        for line, link, name in zip(
            visitor.command.splitlines(), links, ("off", "on"), strict=True
        ):
            with visitor.page.expect_download() as download:
                link.click()
            assert download.value.suggested_filename.endswith(f"-{name}.mp4")
            download.value.save_as(shown := tmp_path / "shown.mp4")
            done = in_process.run(tmp_path, *split_command(line)[1:])
            assert done.returncode == 0, done.stderr
            assert (read_video(tmp_path / done.stdout.strip())[0] == read_video(shown)[0]).all()


@pytest.mark.extended
def test_removing_the_first_row_starts_the_next_at_frame_zero(visitor):
    type_into(visitor, "Motion prompt", "0: it walks; 8: it jumps")
    click(visitor, "Remove")
    expect_timeline(visitor, "0: it jumps")
    expect(visitor.open_tab.get_by_role("alert")).to_have_count(0)
    assert "1 video in" in submit(visitor)
    assert "--motion-prompt=0: it jumps" in visitor.command


@pytest.mark.extended
def test_tiny_has_a_speed_field(visitor):
    click(visitor, visitor.page.get_by_role("radio", name="tiny"))
    visitor.settings(**{"Frames": 2, "Motion prompt": "it walks to the left"})
    type_into(visitor, "Speed", "fast")
    assert "1 video in" in submit(visitor)
    assert re.search("--model=tiny .*--speed=fast", visitor.command)


@pytest.mark.extended
def test_a_grid_uses_the_model_that_knows_all_characters(visitor):
    visitor.tab("Grid")
    visitor.settings(**{"Frames": 2, "Content prompts": f"a car in the city\n{DOG}"})
    type_into(visitor, "Motion prompts", "it jumps\nit flies")
    assert re.match(r"4 videos in .* · tiny", submit(visitor))
    assert f"--content={DOG}" in visitor.command


@pytest.mark.extended
def test_a_one_click_motion_extends_a_timeline(visitor):
    type_into(visitor, "Motion prompt", "0: it walks; 8: it sits")
    button = visitor.page.locator("#motions button").first
    expect(button).to_contain_text("a dog")
    submit(visitor, lambda: click(visitor, button))
    expect_timeline(visitor, f"0: it walks; 8: it sits; 12: {button.inner_text()}")
    assert "0: it walks; 8: it sits; 12: " in visitor.command


@pytest.mark.extended
def test_added_rows_stay_within_the_video(visitor):
    for _ in range(7):
        click(visitor, "Add motion")
    frames = re.findall(r"(\d+):", visitor.field("Motion prompt").input_value())
    assert frames == ["0", "8", "10", "11", "12", "13", "14", "15"]
    type_into(visitor, "Motion prompt", "0: it walks; 7.5: it jumps")
    expect(visitor.open_tab.get_by_role("alert")).to_contain_text("7.5")


def test_enter_submits_from_a_row_and_from_history(visitor):
    visitor.settings(**{"Motion prompt": "0: it walks; 8: it sits"})
    type_into(visitor, "Motion 2", "it does not jump")
    assert "ignores 'not'" in submit(visitor, lambda: visitor.page.keyboard.press("Enter"))
    visitor.tab("History")
    type_into(visitor, "Prompt", "a cat walks")
    assert "1 video in" in submit(visitor, lambda: visitor.page.keyboard.press("Enter"))
    assert "a cat walks" in visitor.command


@pytest.mark.extended
def test_the_page_stops_asking_the_server_once_the_form_is_unchanged(visitor):
    """Every reply is held until another listener of the same field has a request under way."""
    held, page = [], visitor.page
    page.route(re.compile("/run/"), lambda route: held.append(route))
    for model in ("toys", "sprites", "tiny"):
        click(visitor, page.get_by_role("radio", name=model))
    for _ in range(30):
        page.wait_for_timeout(300)
        if held:
            route = held.pop(0)
            route.fulfill(response=route.fetch())
    remaining = len(held)
    page.unroute_all()
    assert remaining == 0
    expect(page.locator("#examples")).to_contain_text("generated by tiny")


@pytest.mark.parametrize("target", ["result", extended("download"), extended("generate")])
def test_videos_outlast_a_restart_and_the_page_says_where(context, tmp_path, monkeypatch, target):
    monkeypatch.chdir(tmp_path)
    options = {"model": "tiny", "saving": SavePolicy(is_private=True)}
    with served(tmp_path / "first", **options) as address:
        visitor = Visitor(context.new_page(), address)
        visitor.settings(**SMALL, Frames=2)
        assert "Saved in outputs/web" in submit(visitor)
        entry = list_history(visitor).first
    shutil.rmtree(tmp_path / "first")
    monkeypatch.setattr("gradio.http_server.INITIAL_PORT_VALUE", urlsplit(address).port)
    with served(tmp_path / "second", **options):
        if target == "generate":
            visitor.settings(Steps=0)
            visitor.field("Steps").press("Enter")
            expect(visitor.status).to_contain_text("Steps must be")
        else:
            click(visitor, entry if target == "result" else visitor.panel.get_by_role("link").first)
        expect(visitor.status).to_contain_text("Your saved videos are in outputs/web.")
        assert visitor.errors == []
        visitor.page.close()
    assert len([*tmp_path.glob("outputs/web/*.mp4")]) == 1
