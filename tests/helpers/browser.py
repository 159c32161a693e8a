"""Drives the web UI in Chromium. Browser tests are skipped without Playwright or Chromium."""

import re
import shutil
from contextlib import contextmanager
from importlib.util import find_spec
from urllib.parse import urlsplit

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.web.page import build_page
from demo_t2v.web.server import open_session
from demo_t2v.web.theme import get_launch_options

# Chrome comes first, because the Chromium of GitHub's runners cannot play H.264.
CHROMIUM = shutil.which("google-chrome") or shutil.which("chromium")
FLAGS = ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"]
FLAGS += ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
# Block all requests to other hosts, from both the page and the browser itself.
FLAGS += ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
needs_chromium = pytest.mark.skipif(
    CHROMIUM is None or find_spec("playwright") is None,
    reason="needs a browser: pip install playwright; apt-get install chromium",
)
MOTION_TABS = ("Motion control", "Attention maps")
NO_PLAYBACK = "document.addEventListener('play', event => event.target.pause(), true)"
WAIT = 60_000  # timeout in milliseconds
# Playback uses a lot of CPU, so stop the example videos and the result that the page opens with.
PAUSE_AUTOPLAY = """(() => {
    let isTouched = false;
    addEventListener('click', () => { isTouched = true; }, true);
    const isReload = performance.getEntriesByType('navigation')[0]?.type === 'reload';
    document.addEventListener('play', ({ target: video }) => {
        if (video.closest('#examples') || !(isTouched || isReload)) video.pause();
    }, true);
})()"""
# Emulating reduced motion would do the same, but would also stop the videos.
DISABLE_TRANSITIONS = """(() => {
    const sheet = new CSSStyleSheet();
    const off = 'transition: none !important; animation: none !important';
    sheet.replaceSync(`*, ::before, ::after { ${off} }`);
    document.adoptedStyleSheets = [sheet];
})()"""
# Gradio's spinner and timers request frames without end, even on an idle page, so slow them down.
THROTTLE_ANIMATIONS = """(() => {
    const request = requestAnimationFrame, cancel = cancelAnimationFrame;
    let running = 0;
    window.requestAnimationFrame = callback => {
        const number = running + 1;
        const run = time => {
            running = number;
            try { callback(time); } finally { running = 0; }
        };
        return number < 6 ? request(run) : -setTimeout(() => run(performance.now()), 200);
    };
    window.cancelAnimationFrame = id => id < 0 ? clearTimeout(-id) : cancel(id);
})()"""


@contextmanager
def chromium():
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=WAIT)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def served(folder, model_selector=False, max_queue=1, saving=None, **settings):
    """Serve the web UI and yield its URL."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADIO_TEMP_DIR", str(folder))  # restores what `open_session` overwrites
        session = open_session(
            InferenceConfig(device="cpu", **settings), folder, model_selector=model_selector
        )
        page = build_page(session, max_queue, saving)
        # Gradio uses these intervals on Windows. Elsewhere, it polls its queue every millisecond.
        page._queue.sleep_when_free, page._queue.progress_update_sleep_when_free = 0.05, 0.1
        _, address, _ = page.launch(quiet=True, prevent_thread_lock=True, **get_launch_options())
        try:
            yield address
        finally:
            session.close()
            page.close(verbose=False)


@contextmanager
def reset_after_failure(request, *visitors):
    """If the test of a fixture fails, give the next tests an idle server and new visitors.

    `visitors` are shared between tests. All other pages of their browser are closed.
    """
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed == failures:
        return
    shared = [visitor.page for visitor in visitors]
    for context in shared[0].context.browser.contexts:
        context.set_offline(False)
        for page in context.pages:
            page.unroute_all(behavior="ignoreErrors")
            if page.url == visitors[0].address:
                page.evaluate("document.querySelector('button.stop')?.click()")
                page.locator("button.stop").wait_for(state="hidden")
            if page not in shared:
                page.close()
    for visitor in visitors:
        visitor.reopen()
        visitor.errors.clear()
        visitor.foreign.clear()


@contextmanager
def delayed(visitor, url, text=""):
    """Yield a function that waits for the first request to `url` with `text`, which is held."""
    held = []

    def handle(route):
        if held or text not in route.request.post_data:
            route.continue_()
        else:
            held.append(route)

    def wait():
        for _ in range(600):
            if held:
                return held[0]
            visitor.page.wait_for_timeout(100)
        pytest.fail(f"No request to {url}.")

    visitor.page.route(re.compile(url), handle)
    yield wait
    visitor.page.unroute_all()


def compute_contrast(*colors):
    """Return the approximate WCAG contrast ratio of two opaque CSS colors in `rgb()` notation."""
    luminances = []
    for color in colors:
        red, green, blue = ((int(part) / 255) ** 2.2 for part in re.findall(r"\d+", color))
        luminances.append(0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05)
    return max(luminances) / min(luminances)


class Visitor:
    """Opens a URL in a browser page and records JavaScript errors and requests to other hosts."""

    def __init__(self, page, address, autoplay=False, opens=True):
        self.page, self.address = page, address
        self.errors, self.foreign = [], []
        self.panel = page.locator("#result")
        self.status = page.locator("#status")
        self.open_tab = page.get_by_role("tabpanel")
        page.set_default_timeout(WAIT)
        page.add_init_script(f"{DISABLE_TRANSITIONS}; {THROTTLE_ANIMATIONS}")
        if not autoplay:
            page.add_init_script(PAUSE_AUTOPLAY)
        page.on("request", self._note)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("dialog", lambda dialog: self.errors.append(f"dialog: {dialog.message}"))
        self._old = []  # video URLs before the last `press`
        if opens:
            self.open()

    def _note(self, request):
        parts = urlsplit(request.url)
        if parts.scheme not in ("data", "blob") and parts.hostname != "127.0.0.1":
            self.foreign.append(request.url)

    def open(self):
        """Open the server's address, with CSS transitions disabled."""
        self._old = []
        self.page.goto(self.address)
        self.page.get_by_label("Prompt", exact=True).wait_for()
        registered = self.page.locator("button.start:enabled, button.stop")
        registered.first.wait_for(state="attached")

    def reopen(self):
        """Open the page as a new visitor."""
        self.page.evaluate("addEventListener('pagehide', () => sessionStorage.clear())")
        self.open()

    def popup(self, address):
        """Open a second visitor in a popup, which is cheaper than a new browser process."""
        with self.page.expect_popup() as opened:
            self.page.evaluate("() => void window.open('about:blank')")
        return Visitor(opened.value, address)

    @property
    def command(self):
        """The command shown below the results."""
        return self.panel.locator(".command textarea").input_value()

    def tab(self, name):
        """Open a tab, unless it is open already."""
        opened = self.page.locator("button[role=tab][aria-selected=true]", has_text=name)
        if not opened.count():
            self.page.get_by_role("tab", name=name, exact=True).click()
            opened.wait_for(state="attached")
        # The tab's content and its prompt boxes follow a few frames later.
        self.open_tab.locator("button.start, .history p").first.wait_for()
        boxes = {"#prompt": name != "Grid", "#motion-prompt": name in MOTION_TABS}
        for box, is_shown in boxes.items():
            self.page.locator(box).wait_for(state="visible" if is_shown else "hidden")

    def field(self, label):
        """Locate a text box by its label, which its help text may follow."""
        name = self.page.locator("[data-testid=block-info]").filter(
            has_text=re.compile(rf"^\s*{label}\s*$")
        )
        boxes = self.page.locator("label", has=name).locator("input, textarea")
        return boxes.or_(self.page.locator(f".timeline-row [aria-label='{label}']"))

    def settings(self, **values):
        """Expand the settings and fill in fields by label."""
        self._expand("Settings", self.field("Steps"))
        for label, value in values.items():
            self.field(label).fill(str(value))

    def reset_form(self, **values):
        """Open Motion control on Auto, with all text boxes empty except for `values`.

        All boxes change in one frame, because each frame with a change is expensive in Gradio.
        """
        self.page.locator("#model input").first.check()
        self.tab("Motion control")
        self.settings()
        self.page.locator(":is(#prompt, #motion-prompt) textarea, [id^=field-] input").evaluate_all(
            """(boxes, values) => boxes.reverse().forEach(box => {
                const label = box.closest('.block').querySelector('[data-testid=block-info]');
                const text = `${values[label.textContent.trim()] ?? ''}`;
                if (box.value === text) return;
                box.value = text;
                box.dispatchEvent(new Event('input', { bubbles: true }));
            })""",
            values,
        )

    def advanced_settings(self):
        """Expand the advanced settings."""
        self._expand("Advanced settings", self.page.get_by_label("Scheduler"))

    def _expand(self, name, field):
        header = self.page.get_by_role("button", name=re.compile(f"^{name}"))
        if "open" not in header.get_attribute("class").split():
            header.click()
        field.wait_for()

    def press(self, button):
        """Click a button that will replace the result videos."""
        self._old = self._sources()
        button.click()

    def request(self, prompt, tab="Generate", **settings):
        """Fill in the prompt and numeric settings, then submit a tab."""
        self.tab(tab)
        if settings:
            self.settings(**settings)
        self.page.get_by_label("Prompt", exact=True).fill(prompt)
        self.press(self.open_tab.locator("button.start"))

    def submit(self, action):
        """Call `action`, wait until its request has ended, and return the status."""
        status = self.status.locator("[data-revision]")
        before = int(status.get_attribute("data-revision"))
        action()
        self.page.wait_for_function(
            """before => {
                const status = document.querySelector('#status [data-revision]');
                const { revision, busy } = status.dataset;
                const isEnabled = !document.querySelector('button.start:disabled');
                return revision > before && busy === undefined && isEnabled;
            }""",
            arg=before,
        )
        return status.inner_text()

    def stop(self):
        self.panel.get_by_role("button", name="Stop").click()
        self.status.get_by_text("Stopped.").wait_for()

    def videos(self, count):
        """Wait until `count` new videos are playing, pause them and return their bytes."""
        self.page.wait_for_function(
            """([count, old]) => {
                const videos = [...document.querySelectorAll('#result video')]
                    .filter(v => v.offsetParent);
                return videos.length === count
                    && videos.every(v => v.videoWidth > 0 && !v.paused && v.currentTime > 0)
                    && !videos.some(v => old.includes(v.currentSrc));
            }""",
            arg=[count, self._old],
        )
        self._old = []
        self.pause()
        return [self.page.request.get(source).body() for source in self._sources()]

    def _sources(self):
        script = "videos => videos.filter(v => v.offsetParent).map(v => v.currentSrc)"
        return self.page.eval_on_selector_all("#result video", script)

    def pause(self):
        """Pause all videos, because playback uses a lot of CPU."""
        self.page.evaluate("document.querySelectorAll('video').forEach(video => video.pause())")
