"""Browser tests of the web UI with reduced motion, a screen reader and the keyboard."""

import pytest

from demo_t2v.web.examples import EXAMPLES
from helpers.browser import (
    Visitor,
    chromium,
    compute_contrast,
    needs_chromium,
    reset_after_failure,
    served,
)

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = [needs_chromium, pytest.mark.slow]

LOADED = "[...document.querySelectorAll('video')].every(video => video.readyState > 2)"
PLAYING = "[...document.querySelectorAll('video')].filter(v => !v.paused && v.currentTime).length"
# Screen readers announce changes only in a live region that existed before the change.
MARK_LIVE_REGIONS = """() => document.querySelectorAll('[aria-live=polite]')
    .forEach(region => region.classList.add('live'))"""
# Returns the colors of the ring inside a field's box, of that box and of the panel behind it.
FOCUS_COLORS = """field => {
    const styles = [field.closest('.wrap'), field].map(box => box && getComputedStyle(box));
    const { boxShadow, backgroundColor } = styles.find(style => style?.boxShadow.includes('inset'));
    const panel = getComputedStyle(field.closest('#form')).backgroundColor;
    return [boxShadow.match(/rgb\\(.*?\\)/)[0], backgroundColor, panel];
}"""


@pytest.fixture(scope="module")
def visitor(tmp_path_factory):
    """A visitor who prefers reduced motion. The first test needs the page untouched."""
    with served(tmp_path_factory.mktemp("page")) as address, chromium() as browser:
        visitor = Visitor(browser.new_page(reduced_motion="reduce"), address, autoplay=True)
        yield visitor
        assert visitor.errors == []


@pytest.fixture(autouse=True)
def _reset_page(request, visitor):
    with reset_after_failure(request, visitor):
        yield


def assert_nothing_plays(page):
    expect(page.locator("video")).to_have_count(len(EXAMPLES) + 1)
    page.wait_for_function(LOADED)
    page.wait_for_timeout(1000)  # lets the videos start
    assert page.evaluate(PLAYING) == 0


def test_reduced_motion_plays_only_the_video_that_the_visitor_starts(visitor):
    page = visitor.page
    page.get_by_label("Prompt", exact=True).click()
    page.locator("#examples video").last.scroll_into_view_if_needed()
    assert_nothing_plays(page)
    page.reload()
    assert_nothing_plays(page)
    visitor.panel.locator("video").press("Space")
    page.wait_for_function(f"{PLAYING} === 1")


def test_turning_on_reduced_motion_pauses_the_videos(visitor):
    page = visitor.page
    page.emulate_media(reduced_motion="no-preference")
    page.locator("#examples video").first.evaluate("video => video.play()")
    page.wait_for_function(PLAYING)
    page.emulate_media(reduced_motion="reduce")
    assert_nothing_plays(page)


def test_hint_and_notes_are_announced(visitor):
    page = visitor.page
    page.evaluate(MARK_LIVE_REGIONS)
    visitor.request("a walrus moves up", Steps=1, Frames=2)
    visitor.videos(1)
    expect(page.locator("#hint .live")).to_contain_text("walrus")
    expect(visitor.status.locator(".live")).to_contain_text("Shorter videos may end mid-motion")
    assert page.locator(".toast-wrap.live").count() == 1
    expect(page.locator(".live [data-testid=status-tracker]")).to_have_count(0)  # Gradio's timer


def test_reduced_motion_plays_a_result_but_not_the_history(visitor):
    visitor.request("a car moves left", Steps=1, Frames=2)
    visitor.videos(1)
    visitor.tab("History")
    visitor.page.wait_for_function(
        """() => {
            const images = [...document.querySelectorAll('.history img')];
            return images.length && images.every(image => image.src.startsWith('data:image/png'));
        }"""
    )
    visitor.tab("Generate")


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_focused_fields_have_a_visible_ring(visitor, scheme):
    page = visitor.page
    page.emulate_media(color_scheme=scheme)
    expect(page.locator("body.dark")).to_have_count(int(scheme == "dark"))
    visitor.settings()
    visitor.advanced_settings()
    for label in ("Prompt", "Seed", "Steps", "Scheduler", "Guidance interval"):
        field = page.get_by_label(label) if label == "Scheduler" else visitor.field(label)
        field.focus()
        ring, *backgrounds = field.evaluate(FOCUS_COLORS)
        field.blur()
        for background in backgrounds:
            assert compute_contrast(ring, background) >= 3, label  # WCAG 1.4.11
