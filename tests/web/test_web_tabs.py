"""Browser tests of several tabs, lost connections and deleted files."""

import re
import shutil
import threading
import time

import pytest

from demo_t2v.web import guard, request_events, visitor
from demo_t2v.web.generation import GenerationTask, StepUpdate
from helpers.browser import NO_PLAYBACK, Visitor, chromium, needs_chromium, served

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = needs_chromium


@pytest.fixture
def open_tab(tmp_path):
    """A function that opens another tab. All tabs share the browser's connections."""
    with served(tmp_path, max_queue=9, model="sprites") as address, chromium() as browser:
        context = browser.new_context()
        context.add_init_script(NO_PLAYBACK)
        yield lambda: Visitor(context.new_page(), address)


@pytest.fixture
def canceled(monkeypatch):
    """Make generations endless, and return a semaphore that counts the canceled ones."""
    count = threading.Semaphore(0)

    def run(task):
        try:
            while True:
                task._check_cancelled()
                task.on_update(StepUpdate(1, 8))
                time.sleep(0.2)
        finally:
            count.release()

    monkeypatch.setattr(GenerationTask, "run", run)
    monkeypatch.setattr(request_events, "_DISCONNECT_TIMEOUT", 8)
    return count


def submit(tab, status):
    tab.open_tab.locator("button.start").click()
    expect(tab.status).to_contain_text(status)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [3, pytest.param(5, marks=pytest.mark.extended)])
def test_stopping_and_closing_work_with_requests_in_many_tabs(
    open_tab, canceled, monkeypatch, limit
):
    closed = threading.Event()
    monkeypatch.setattr(visitor.VisitorRegistry, "end_session", lambda *_: closed.set())
    monkeypatch.setattr(guard, "_MAX_BROWSER_STREAMS", limit)
    first, *waiting, extra = (open_tab() for _ in range(limit + 1))
    submit(first, "Step 1 of 8")
    for position, tab in enumerate(waiting, start=1):
        submit(tab, f"queue: {position}/")
    submit(extra, f"requests in {limit} other tabs")
    first.stop()
    assert canceled.acquire(timeout=60)
    expect(waiting[0].status).to_contain_text("Step 1 of 8")
    for tab in reversed(waiting):
        tab.page.close(run_before_unload=True)
    with monkeypatch.context() as patch:
        patch.setattr(request_events, "_DISCONNECT_TIMEOUT", 2)
        assert canceled.acquire(timeout=60)
    submit(extra, "Step 1 of 8")
    assert closed.wait(60)
    extra.stop()


@pytest.mark.extended
def test_a_visitor_who_was_offline_sees_a_message(open_tab, canceled):
    tab = open_tab()
    submit(tab, "Step 1 of 8")
    tab.page.context.set_offline(True)
    tab.page.evaluate("window.stop()")  # offline mode leaves open connections intact
    assert canceled.acquire(timeout=60)
    tab.page.context.set_offline(False)
    expect(tab.status).to_contain_text("offline or inactive")
    expect(tab.panel.get_by_role("button", name="Stop")).to_be_hidden()


@pytest.mark.extended
def test_the_page_works_after_its_folder_is_deleted(open_tab, tmp_path):
    tab = open_tab()
    tab.settings(Steps=1, Frames=2)
    submit(tab, "1 video in")
    shutil.rmtree(tmp_path)
    tab.page.reload()
    expect(tab.status).to_contain_text("have expired")
    tab.page.locator("#examples button").first.click()
    assert tab.page.request.get(tab.panel.locator("video").evaluate("video => video.src")).ok
    tab.settings(Steps=1, Frames=2)
    submit(tab, "1 video in")
    tab.page.wait_for_function("document.querySelector('#result video').videoWidth > 0")
    tab.tab("History")
    expect(tab.open_tab.get_by_role("button", name=re.compile("Thumbnail"))).to_have_count(2)
    assert tab.errors == []
