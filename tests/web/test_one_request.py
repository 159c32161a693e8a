"""Browser tests of the rule that a page has one request at a time."""

import re
import threading
from dataclasses import replace
from urllib.parse import urlsplit

import pytest

from demo_t2v.web import guard
from demo_t2v.web.examples import PROMPTS, TOY_EXAMPLES
from demo_t2v.web.generation import GenerationTask, StepUpdate
from helpers.browser import (
    NO_PLAYBACK,
    Visitor,
    chromium,
    delayed,
    needs_chromium,
    reset_after_failure,
    served,
)
from helpers.variations import extended

expect = pytest.importorskip("playwright.sync_api").expect
pytestmark = [needs_chromium, pytest.mark.slow]

FIRST, SECOND, OTHER = "a dog runs", "a cat jumps", "a bird flies"
WAITING, RUNNING, FINISHED = "Waiting in the queue", "Step 1 of 8", "1 video in"
STARTS = "button.start, .example-prompts button"
SMALL = {"num_inference_steps": 1, "num_frames": 2, "width": 32, "height": 32}


class Model:
    """Records the requests that reach the model, and holds each one until it is released."""

    def __init__(self):
        self.requests, self.permits, self.error = [], threading.Semaphore(0), None

    @property
    def prompts(self):
        return [request.prompt for request in self.requests]

    def finish(self, tab, status=FINISHED):
        expect(tab.status).to_contain_text(RUNNING)
        self.permits.release()
        expect_idle(tab, status)


@pytest.fixture(autouse=True)
def model(monkeypatch):
    model, run = Model(), GenerationTask.run

    def run_when_released(task):
        model.requests.append(task.request)
        while not model.permits.acquire(timeout=0.1):
            task._check_cancelled()
            task.on_update(StepUpdate(1, 8))
        if model.error:
            raise model.error
        task.request = replace(task.request, options=task.request.options | SMALL, motion_prompt="")
        return run(task)

    monkeypatch.setattr(GenerationTask, "run", run_when_released)
    return model


@pytest.fixture(scope="module")
def context():
    with chromium() as browser:
        context = browser.new_context()
        context.add_init_script(NO_PLAYBACK)
        yield context


@pytest.fixture(scope="module")
def tabs(context, tmp_path_factory):
    """Two visitors of a server on which one request may wait. Each test leaves them idle."""
    with served(tmp_path_factory.mktemp("page"), model="toys") as address:
        tabs = [Visitor(context.new_page(), address) for _ in range(2)]
        yield tabs
        for tab in tabs:
            assert tab.errors == []
            tab.page.close()


@pytest.fixture(autouse=True)
def _reset_tabs(request, tabs):
    with reset_after_failure(request, *tabs):
        yield


@pytest.fixture
def tab(tabs):
    return tabs[0]


@pytest.fixture
def other(tabs):
    """Another visitor, whose video is being generated."""
    submit(tabs[1], OTHER, RUNNING)
    return tabs[1]


def submit(tab, prompt, status):
    tab.request(prompt)
    expect(tab.status).to_contain_text(status)


def expect_busy(tab, status):
    expect(tab.status).to_contain_text(status)
    expect(tab.panel.get_by_role("button", name="Stop")).to_be_visible()
    expect(tab.page.locator(STARTS).locator("visible=true").first).to_be_disabled()
    expect(tab.page.locator(STARTS).and_(tab.page.locator(":enabled"))).to_have_count(0)


def expect_idle(tab, status):
    expect(tab.status).to_contain_text(status)
    expect(tab.panel.get_by_role("button", name="Stop")).to_be_hidden()
    expect(tab.page.locator(STARTS).and_(tab.page.locator(":disabled"))).to_have_count(0)


def test_nothing_submits_until_the_result_and_the_focus_returns(tab, model):
    prompt = tab.page.get_by_label("Prompt", exact=True)
    generate = tab.page.get_by_role("button", name="Generate", exact=True)
    prompt.fill(FIRST)
    generate.press("Enter")
    model.finish(tab)
    expect(generate).to_be_focused()
    tab.page.keyboard.press("Enter")
    expect_busy(tab, RUNNING)
    for name in ("Compare", "Motion control", "Grid", "Attention maps", "Generate"):
        tab.tab(name)
        expect(tab.open_tab.locator("button.start")).to_be_disabled()
        expect_busy(tab, RUNNING)
    prompt.fill(SECOND)
    prompt.press("Enter")
    model.finish(tab)
    expect(prompt).to_be_focused()
    expect(prompt).to_have_value(SECOND)
    assert model.prompts == [FIRST, FIRST]


@pytest.mark.parametrize(
    ("button", "pause"),
    [
        extended("button.start", 150),
        ("#motions button", 0),
        extended("button.start", 0),
        extended("#motions button", 150),
    ],
)
def test_a_double_click_costs_one_video(tab, model, button, pause):
    tab.tab("Motion control")
    tab.open_tab.locator(button).first.click(click_count=2, delay=pause / 2)
    model.finish(tab)
    tab.page.wait_for_timeout(700)
    expect_idle(tab, FINISHED)
    expect(tab.panel).not_to_contain_text("Ignored a click")
    assert len(model.requests) == 1


def test_the_buttons_return_after_invalid_input_a_refusal_and_a_failure(tab, model, monkeypatch):
    tab.request("<b>")
    expect_idle(tab, "HTML-like tag")
    with monkeypatch.context() as patch:
        patch.setattr(guard, "_MAX_BROWSER_STREAMS", 0)
        tab.request(FIRST)
        expect_idle(tab, "other tabs")
    assert model.requests == []
    model.error = RuntimeError("broken")
    submit(tab, FIRST, RUNNING)
    model.finish(tab, "Generation failed")


def test_the_buttons_return_after_a_full_queue(context, tab, other, model):
    third = Visitor(context.new_page(), tab.address)
    submit(third, SECOND, "queue: 1/1")
    tab.request(FIRST)
    expect_idle(tab, "Too many requests")
    third.stop()
    third.page.close()
    submit(tab, FIRST, "queue: 1/1")
    model.finish(other)
    model.finish(tab)


@pytest.mark.extended
def test_a_queued_request_outlasts_an_example_and_a_history_entry(tabs, model):
    tab, other = tabs
    submit(tab, SECOND, RUNNING)
    model.finish(tab)
    submit(other, OTHER, RUNNING)
    submit(tab, FIRST, "queue: 1/1")
    prompt = tab.page.get_by_label("Prompt", exact=True)
    tab.page.locator("#examples").get_by_role("button", name=TOY_EXAMPLES[0].name).click()
    expect(prompt).to_have_value(TOY_EXAMPLES[0].prompt)
    expect_busy(tab, WAITING)
    tab.tab("History")
    tab.open_tab.get_by_role("button", name=re.compile("Thumbnail")).first.click()
    expect(prompt).to_have_value(SECOND)
    expect_busy(tab, WAITING)
    model.finish(other)
    model.finish(tab)
    assert model.prompts == [SECOND, OTHER, FIRST]


@pytest.mark.extended
def test_a_queued_request_outlasts_a_slow_example(tab, other):
    with delayed(tab, "/run/", '",null]') as wait:  # an example sends the key and no model
        tab.page.locator("#examples").get_by_role("button", name=TOY_EXAMPLES[0].name).click()
        reply = wait().fetch()
        submit(tab, FIRST, "queue: 1/1")
        wait().fulfill(response=reply)
    expect(tab.page.get_by_label("Prompt", exact=True)).to_have_value(TOY_EXAMPLES[0].prompt)
    expect_busy(tab, WAITING)
    tab.stop()
    other.stop()


@pytest.mark.extended
@pytest.mark.parametrize("status", [WAITING, RUNNING])
def test_a_request_right_after_stop_keeps_its_status(tabs, model, status):
    tab, other = tabs
    if status == WAITING:
        submit(other, OTHER, RUNNING)
    submit(tab, FIRST, "queue: 1/1" if status == WAITING else RUNNING)
    tab.page.get_by_label("Prompt", exact=True).fill(SECOND)
    tab.open_tab.locator("button.start").evaluate(
        """start => new Promise(resolve => {
            new MutationObserver((_, observer) => {
                observer.disconnect();
                resolve(start.click());
            }).observe(start, {attributeFilter: ['disabled']});
            document.querySelector('button.stop').click();
        })"""
    )
    tab.page.wait_for_timeout(1500)  # lets late replies to Stop arrive
    expect_busy(tab, status)
    if status == WAITING:
        model.finish(other)
    model.finish(tab)
    assert model.prompts == [OTHER if status == WAITING else FIRST, SECOND]


@pytest.mark.extended
def test_stop_works_before_gradio_has_queued_the_request(tab, model):
    with delayed(tab, "/queue/join") as wait:
        submit(tab, FIRST, WAITING)
        tab.stop()
        with tab.page.expect_response(re.compile("/queue/data")):
            wait().continue_()
    tab.page.wait_for_timeout(1500)
    expect_idle(tab, "Stopped.")
    submit(tab, SECOND, RUNNING)
    model.finish(tab)
    assert model.prompts == [SECOND]


@pytest.mark.extended
def test_a_refused_click_does_not_hide_the_error_of_the_first(tab, model):
    tab.tab("Motion control")
    tab.field("Motion prompt").fill("")
    model.error = RuntimeError("broken")
    with delayed(tab, "/queue/join") as wait:
        tab.page.wait_for_function(  # two clicks before the first one disables the buttons
            """() => {
                const [first, second] = document.querySelectorAll('#motions button:enabled');
                return second && [first.click(), second.click()];
            }"""
        )
        expect(tab.panel.get_by_role("note").filter(has_text="Ignored a click")).to_be_visible()
        wait().continue_()
    model.finish(tab, "Generation failed")
    (request,) = model.requests
    expect(tab.field("Motion prompt")).to_have_value(request.motion_prompt)


def read_key(visitor):
    visitor.page.get_by_label("Prompt", exact=True).wait_for()
    return visitor.page.wait_for_function("sessionStorage.visitor").json_value()


def expect_history(visitor, prompts):
    visitor.tab("History")
    expect(visitor.open_tab).to_contain_text("your last")
    entries = visitor.open_tab.locator("[data-result]")
    expect(entries).to_have_text([re.compile(f"^{prompt} · ") for prompt in prompts])


def restore(context, address, storage):
    """Open a page from its history entry, with `storage`, as a restored or duplicated tab does."""
    visitor = Visitor(context.new_page(), address, opens=False)
    visitor.page.goto(f"{address}theme.css")
    visitor.page.evaluate("history.replaceState(null, '', '/')")  # cheaper than loading the page
    visitor.page.goto(f"{address}robots.txt")
    visitor.page.evaluate("copy => void Object.assign(sessionStorage, copy)", storage)
    visitor.page.add_init_script(
        """let keptPage;
        Object.defineProperty(window, 'keptPage', {
            set: value => { keptPage = value; },
            get: () => { window.hasKey = true; return keptPage; },
        });"""
    )
    visitor.page.go_back()
    visitor.page.wait_for_function("window.hasKey")
    return visitor


@pytest.mark.extended
@pytest.mark.parametrize("state", ["closed", "open", "reloading"])
def test_a_restored_tab_keeps_its_history_and_a_duplicate_gets_its_own(context, tab, model, state):
    """Both start with the storage of an open page, but only a duplicate has a live original."""
    original = Visitor(context.new_page(), tab.address)
    key = read_key(original)
    submit(original, FIRST, RUNNING)
    model.finish(original)
    storage = original.page.evaluate("({...sessionStorage})")
    is_duplicate = state != "closed"
    if state == "closed":
        original.page.close()
    elif state == "reloading":  # keep the page in the state before it uses its key
        original.page.add_init_script(
            """Object.defineProperty(window, 'keptPage', {
                set() {}, get() { window.isHeld = true; return () => new Promise(() => {}); },
            })"""
        )
        original.page.reload()
        original.page.wait_for_function("window.isHeld")
    copy = restore(context, tab.address, storage)
    inherited = [] if is_duplicate else [FIRST]
    expect_history(copy, inherited)
    submit(copy, SECOND, RUNNING)
    model.finish(copy)
    if is_duplicate:
        assert original.page.evaluate("sessionStorage.visitor") == key
        if state == "open":
            original.page.reload()
            expect(original.status).to_contain_text(FINISHED)
            expect_history(original, [FIRST])
        original.page.close()
    copy.page.reload()
    expect(copy.status).to_contain_text(FINISHED)
    expect_history(copy, [SECOND, *inherited])
    assert copy.errors == []
    copy.page.close()


@pytest.mark.extended
def test_the_page_works_if_storage_and_channels_are_refused(context, tab, model):
    page = context.new_page()
    page.add_init_script(
        """function refuse() { throw new DOMException('Insecure', 'SecurityError'); }
        Object.defineProperty(window, 'sessionStorage', {get: refuse});
        window.BroadcastChannel = refuse;"""
    )
    visitor = Visitor(page, tab.address)
    submit(visitor, FIRST, RUNNING)
    model.finish(visitor)
    assert visitor.errors == []
    page.close()


@pytest.mark.extended
def test_an_iframe_returns_the_focus_only_if_it_has_it(context, tab, model):
    page = Visitor(context.new_page(), tab.address, opens=False).page
    page.goto(f"{tab.address}theme.css")
    page.set_content(f'<input><br><iframe src="{tab.address}" width=1200 height=650></iframe>')
    frame = page.frame_locator("iframe")
    generate = frame.get_by_role("button", name="Generate", exact=True)
    frame.get_by_label("Prompt", exact=True).fill(FIRST)
    model.error = RuntimeError("broken")  # quicker than a video, and also enables the button
    for has_left in (False, True):
        generate.click()
        expect(frame.locator("#result .block.status")).to_contain_text(RUNNING)
        if has_left:
            page.locator("input").click()
        model.permits.release()
        expect(generate).to_be_enabled()
        expect(page.locator("input") if has_left else generate).to_be_focused()
    page.close()


@pytest.mark.extended
@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_reload_while_queued_restores_the_buttons(tab, other, has_crashed):
    submit(tab, FIRST, "queue: 1/1")
    if has_crashed:  # the page could not store its open tab
        tab.page.evaluate("addEventListener('pagehide', () => delete sessionStorage.panel)")
    tab.page.reload()
    expect_idle(tab, "connection was lost")
    other.stop()


@pytest.mark.extended
def test_after_a_reload_nothing_submits_until_stop_restores_the_buttons(tab, model):
    submit(tab, FIRST, RUNNING)
    with delayed(tab, "/run/", '"generate"') as wait:
        tab.page.reload()
        loading = wait()
        expect(tab.open_tab.locator("button.start")).to_be_disabled()
        loading.continue_()
    expect_busy(tab, RUNNING)
    tab.stop()
    expect_idle(tab, "Stopped.")
    submit(tab, SECOND, RUNNING)
    model.finish(tab)
    assert model.prompts == [FIRST, SECOND]


@pytest.mark.extended
def test_a_tab_that_is_opened_right_after_a_reload_stays_open(tab):
    tab.tab("Motion control")
    with delayed(tab, "/run/", '"decompose"') as wait:
        tab.page.reload()
        loading = wait()
        expect(tab.field("Motion prompt")).to_be_visible()
        tab.tab("Grid")
        loading.continue_()
    expect(tab.open_tab.locator("button.start")).to_be_enabled()
    expect(tab.open_tab.locator("button.start")).to_have_text("Generate grid")
    tab.tab("Generate")


@pytest.mark.extended
def test_values_typed_before_the_next_frame_are_used(context, tab, model):
    """A busy browser renders late, and so delays the end of Gradio's mounting of a field."""
    visitor = Visitor(context.new_page(), tab.address)
    page = visitor.page
    page.evaluate(
        """() => {
            const request = requestAnimationFrame, held = [];
            window.requestAnimationFrame = callback => held.push(callback);
            window.renderFrames = () => new Promise(resolve => {
                window.requestAnimationFrame = request;
                held.forEach(callback => request(callback));
                request(() => request(resolve));
            });
        }"""
    )
    visitor.tab("Grid")
    visitor.settings(**{"Content prompts": SECOND})
    visitor.tab("Motion control")
    visitor.advanced_settings()
    typed = {"Steps": "1", "Frames": "2", "Motion strength": "1.5", "Guidance interval": "0.5-1"}
    visitor.settings(**typed, **{"Motion prompt": "0: it runs; 1: it sits"})
    page.evaluate("renderFrames()")
    typed |= {"Content prompts": SECOND, "Motion 2": "it sits"}
    assert {label: visitor.field(label).input_value() for label in typed} == typed
    visitor.open_tab.locator("button.start").click()
    model.finish(visitor)
    options = model.requests[0].options
    assert (options["num_inference_steps"], options["motion_strength"]) == (1, 1.5)
    page.close()


@pytest.mark.extended
def test_example_prompts_return_after_a_server_restart(
    context, model, flat_folder, tmp_path, monkeypatch
):
    with served(tmp_path, model=str(flat_folder)) as address:
        tab = Visitor(context.new_page(), address)
        tab.page.get_by_role("button", name=PROMPTS[1]).click()
        expect_busy(tab, RUNNING)
        context.set_offline(True)
        tab.page.evaluate("window.stop()")  # offline mode leaves open connections intact
    monkeypatch.setattr("gradio.http_server.INITIAL_PORT_VALUE", urlsplit(address).port)
    with served(tmp_path, model=str(flat_folder)):
        context.set_offline(False)
        expect_idle(tab, "restarted")
        tab.page.get_by_role("button", name=PROMPTS[0]).click()
        model.finish(tab)
        tab.page.close()
    assert model.prompts == [PROMPTS[1], PROMPTS[0]]
