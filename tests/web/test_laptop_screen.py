"""Browser tests of what a visitor sees on a 1366x768 screen."""

import pytest

from helpers.browser import Visitor, chromium, needs_chromium, reset_after_failure, served

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = [needs_chromium, pytest.mark.slow]


@pytest.fixture(scope="module")
def visitor(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page")
    with served(folder, model_selector=True) as address, chromium() as browser:
        page = browser.new_page(viewport={"width": 1366, "height": 768}, color_scheme="dark")
        visitor = Visitor(page, address)
        visitor.pause()
        yield visitor


@pytest.fixture(autouse=True)
def _reset_page(request, visitor):
    with reset_after_failure(request, visitor):
        yield


def test_motion_prompt_reaches_visible_maps_and_is_reported_elsewhere(visitor):
    visitor.tab("Attention maps")
    visitor.page.get_by_label("Motion prompt", exact=True).fill("it jumps")
    visitor.request("a dog in the park", "Attention maps", Steps=8, Frames=5)
    visitor.videos(1)
    assert "--motion-prompt=it jumps" in visitor.command
    visitor.page.evaluate("scrollTo(0, 0)")
    for part in (".picture img", "video"):
        expect(visitor.panel.locator(part)).to_be_in_viewport(ratio=0.99)
    visitor.request("a dog in the park", Steps=1, Frames=2)
    visitor.videos(1)
    expect(visitor.status.get_by_role("note").first).to_contain_text("Motion prompt")


def test_one_click_completes_the_timeline_and_generates_it(visitor):
    visitor.tab("Motion control")
    visitor.settings(Steps=1, Frames=2)
    visitor.page.get_by_label("Prompt", exact=True).fill("a rocket rises in space")
    visitor.field("Motion prompt").fill("")
    expect(visitor.page.locator("#timeline-check [data-frames='2']")).to_be_attached()
    visitor.page.get_by_role("button", name="Add motion").click()
    rows = visitor.page.locator(".timeline-row:visible")
    expect(rows).to_have_count(2)
    visitor.press(visitor.open_tab.get_by_role("button", name="a rocket lands"))
    visitor.videos(1)
    timeline = visitor.field("Motion prompt").input_value()
    assert timeline == "0: a rocket rises in space; 1: a rocket lands"
    assert "; 1: a rocket " in visitor.command
    expect(rows).to_have_count(2)


@pytest.mark.extended
def test_history_shows_all_rows(visitor):
    for _ in range(4):
        visitor.request("a cute little dog runs to the left in the park", Steps=1, Frames=2)
        visitor.videos(1)
    visitor.tab("History")
    expect(visitor.open_tab.locator("img").nth(3)).to_be_visible()
    clipped = "box => box.scrollHeight - box.clientHeight"
    assert visitor.open_tab.locator(".entries").evaluate(clipped) <= 1


def test_errors_are_red_in_dark_mode(visitor):
    visitor.request(" ")
    color = r"alert => getComputedStyle(alert).color.match(/\d+/g).map(Number)"
    red, green, blue = visitor.status.get_by_role("alert").evaluate(color)
    assert red > max(green, blue) + 80


def test_status_stays_in_view_next_to_the_settings(visitor):
    visitor.request(" ")
    for top in (175, 600):
        visitor.page.evaluate("top => scrollTo(0, top)", top)
        expect(visitor.status.get_by_role("alert")).to_be_in_viewport(ratio=0.99)


def test_tall_result_scrolls_within_the_window(visitor):
    visitor.request("a waterfall", "Compare", Steps=1, Frames=2)
    visitor.videos(2)
    visitor.page.evaluate("scrollTo(0, 175)")
    visitor.panel.evaluate("panel => panel.scrollTo(0, panel.scrollHeight)")
    expect(visitor.panel.locator(".command")).to_be_in_viewport(ratio=0.99)
    visitor.request(" ")
    expect(visitor.status.get_by_role("alert")).to_be_in_viewport(ratio=0.99)


def test_model_selector_shows_hover_and_focus(visitor):
    selected, other, *_ = visitor.page.locator("#model label").all()
    other.hover()
    color = selected.evaluate("label => getComputedStyle(label).backgroundColor")
    expect(other).not_to_have_css("background-color", color)
    visitor.page.get_by_role("link", name="paper").press("Tab")
    expect(selected).to_have_css("outline-style", "solid")
