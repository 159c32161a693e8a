"""Browser tests of the web UI. Unless stated otherwise, the server runs `sprites` in-process."""

import re
import threading

import pytest
from diffusers import DPMSolverMultistepScheduler

from demo_t2v.web.examples import EXAMPLE_SEED, EXAMPLES, PROMPTS, TINY_EXAMPLES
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
Axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe

pytestmark = needs_chromium
PROMPT = "a balloon moves up in the sky"
DEVICES = {"desktop": (1280, 1000, "light"), "phone": (390, 844, "dark")}


@pytest.fixture(scope="module")
def window(tmp_path_factory):
    """A page shared by all tests, since loading is slow. The first two tests need it untouched."""
    with served(tmp_path_factory.mktemp("page")) as address, chromium() as browser:
        visitor = Visitor(browser.new_page(), address, autoplay=True)
        emulate(visitor, "desktop")
        yield visitor


@pytest.fixture
def visitor(window, request):
    """The shared page, reset to a light desktop viewport with all videos paused.

    Fails if the test causes a JavaScript error or a request to another host.
    """
    emulate(window, "desktop")
    window.pause()
    with reset_after_failure(request, window):
        yield window
    problems = [*window.foreign, *window.errors]
    del window.foreign[:], window.errors[:]
    assert problems == []


def load_example(visitor, number=0):
    """Reset the form except for the grid prompts, load an example, and return its paused video."""
    seed = visitor.page.get_by_label("Seed", exact=True)
    seed.fill("99")
    visitor.page.get_by_role("button", name="Reset settings").click()
    expect(seed).to_have_value("")
    visitor.page.get_by_role("button", name=EXAMPLES[number].name).click()
    expect(seed).to_have_value(str(EXAMPLE_SEED))
    source = visitor.page.wait_for_function(
        """name => {
            const video = document.querySelector('#result video');
            return video.currentSrc.endsWith(name) && video.readyState > 1 && video.currentSrc;
        }""",
        arg=EXAMPLES[number].file.name,
    )
    visitor.pause()
    return visitor.page.request.get(source.json_value()).body()


@pytest.fixture
def steps(monkeypatch):
    """A semaphore that must be released once for each denoising step."""
    permits, step = threading.Semaphore(0), DPMSolverMultistepScheduler.step
    earlier = threading.enumerate()  # a generation that an earlier test stopped may still be ending

    def permitted_step(*args, **kwargs):
        if threading.current_thread() not in earlier:
            permits.acquire()
        return step(*args, **kwargs)

    monkeypatch.setattr(DPMSolverMultistepScheduler, "step", permitted_step)
    yield permits
    permits.release(1000)


# Lists the elements that overflow their column horizontally without being clipped.
OUTSIDE = """() => ['form', 'result', 'examples'].flatMap(id => {
    const column = document.getElementById(id), box = column.getBoundingClientRect();
    const clipped = element => {
        for (; element !== column; element = element.parentElement)
            if (getComputedStyle(element.parentElement).overflowX !== 'visible') return true;
        return false;
    };
    return [...column.querySelectorAll('*')].filter(element => {
        const { left, right, width, height } = element.getBoundingClientRect();
        const outside = left < box.left - 1 || right > box.right + 1;
        return width > 1 && height > 1 && outside && element.offsetParent && !clipped(element);
    }).map(element => `${id}: ${element.outerHTML.slice(0, 120)}`);
})"""


# Lists serious axe-core violations in the given parts of the page.
FINDINGS = """async parts => {
    const found = await axe.run(parts, { preload: false, resultTypes: ['violations'] });
    return found.violations.filter(({ impact }) => ['serious', 'critical'].includes(impact))
        .map(({ id, nodes }) => `${id}: ${nodes[0].html}`);
}"""


def emulate(visitor, device):
    """Emulate a device's viewport and color scheme."""
    width, height, scheme = DEVICES[device]
    visitor.page.set_viewport_size({"width": width, "height": height})
    visitor.page.emulate_media(color_scheme=scheme)
    dark = "dark => document.body.classList.contains('dark') === dark"
    visitor.page.wait_for_function(dark, arg=scheme == "dark")


def check_layout(visitor, parts=("#result", "[role=tabpanel]")):
    """Check the layout on all devices and the accessibility of `parts` with axe-core."""
    page = visitor.page
    for device, (width, _, _) in DEVICES.items():
        emulate(visitor, device)
        assert page.evaluate(OUTSIDE) == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        if not page.evaluate("'axe' in window"):
            page.evaluate(Axe().axe_script)
        assert page.evaluate(FINDINGS, parts) == []


def expect_values(visitor, values):
    """Wait until the fields, given by label, have these values."""
    for name, value in values.items():
        expect(visitor.field(name)).to_have_value(value)


def expect_stopped(visitor):
    """Check the visible status. Gradio may mark the hidden queue position as failed."""
    expect(visitor.status).to_have_text(
        re.compile(r"^Stopped\.\s*(Previous result|The video below is an example\.$|$)"),
        use_inner_text=True,
    )


def expect_named(message, *parts):
    """Wait until a message contains all `parts`, in any order."""
    for part in parts:
        expect(message).to_contain_text(part)


def wait_for_playback(visitor):
    """Wait until a result video is playing."""
    visitor.page.wait_for_function(
        "() => [...document.querySelectorAll('#result video')]"
        ".some(v => v.offsetParent && !v.paused)"
    )


@pytest.mark.slow
def test_example_videos_autoplay(window):
    page = window.page
    expect(page.locator("#examples video")).to_have_count(len(EXAMPLES))
    for videos in ("#examples video", "#result video"):
        page.wait_for_function(
            """videos => [...document.querySelectorAll(videos)].every(video => {
                const before = video.dataset.seen ??= video.currentTime;
                return !video.paused && video.loop && video.muted && video.currentTime != before;
            })""",
            arg=videos,
        )
    expect_values(window, {"Prompt": EXAMPLES[0].prompt, "Seed": ""})


@pytest.mark.slow
def test_keyboard_navigation(window):
    """Tab reaches the prompt, Enter submits it, and every tab can be opened."""
    window.pause()
    keyboard, box = window.page.keyboard, window.page.get_by_label("Prompt", exact=True)
    for _ in range(3):
        keyboard.press("Tab")
        if box.evaluate("box => box === document.activeElement"):
            break
    keyboard.press("Control+A")
    keyboard.type(" ")
    expect(box).to_have_value(" ")
    keyboard.press("Enter")
    expect(window.panel.get_by_role("alert")).to_contain_text("Enter a prompt")
    for name in ("Compare", "Motion control", "Grid", "Attention maps", "History", "Generate"):
        tab = window.page.get_by_role("tab", name=name)
        tab.focus()
        keyboard.press("Enter")
        expect(tab).to_have_attribute("aria-selected", "true")


@pytest.mark.slow
def test_layout_with_all_settings_expanded(visitor):
    visitor.settings()
    visitor.advanced_settings()
    check_layout(visitor, ["body"])
    visitor.tab("History")
    visitor.tab("Generate")


@pytest.mark.slow
@pytest.mark.parametrize("device", DEVICES)
def test_column_layout_and_video_scaling(visitor, device):
    """The video is centered and smoothly scaled by an integer factor."""
    emulate(visitor, device)
    form, result, examples = (
        visitor.page.locator(f"#{part}").bounding_box() for part in ("form", "result", "examples")
    )
    assert form["x"] == examples["x"]
    if device == "phone":
        assert form["x"] == result["x"]
        assert form["y"] < result["y"] < examples["y"]
        visitor.page.set_viewport_size({"width": 360, "height": 640})
        tops = "videos => videos.map(video => video.getBoundingClientRect().top)"
        first, second, third, *_ = visitor.page.locator("#examples video").evaluate_all(tops)
        assert first == second < third  # two columns
        emulate(visitor, device)
    else:
        expect(visitor.page.get_by_role("button", name="More tabs")).to_be_hidden()
        assert form["x"] + form["width"] <= result["x"]
    shown, native, rendering, left, right = visitor.panel.locator("video:visible").evaluate(
        """video => {
            const box = video.getBoundingClientRect();
            const column = video.closest('.result').getBoundingClientRect();
            return [[box.width, box.height], [video.videoWidth, video.videoHeight],
                getComputedStyle(video).imageRendering,
                box.left - column.left, column.right - box.right];
        }"""
    )
    scale = shown[0] // native[0]
    assert scale >= 1
    assert shown == [scale * side for side in native]
    assert rendering == "auto"
    assert abs(left - right) <= 1
    assert left >= 0


@pytest.mark.slow
def test_a_click_loads_an_example(visitor):
    number = next(i for i, entry in enumerate(EXAMPLES) if entry.motion_prompt.startswith("0: "))
    example = EXAMPLES[number]
    visitor.settings(Steps=4, Frames=6)
    visitor.press(visitor.page.get_by_role("button", name=example.name))
    assert visitor.videos(1) == [example.file.read_bytes()]
    tab = visitor.page.get_by_role("tab", name="Motion control")
    expect(tab).to_have_attribute("aria-selected", "true")
    expect_values(visitor, {"Prompt": example.prompt, "Motion prompt": example.motion_prompt})
    expect_values(visitor, {"Steps": "4", "Frames": "6", "Frame 2": "8", "Seed": str(EXAMPLE_SEED)})
    assert f"'--motion-prompt={example.motion_prompt}'" in visitor.command


@pytest.mark.slow
@pytest.mark.parametrize(
    ("button", "known"),
    [("Surprise me", "^an? .+ (in|on|at) "), ("Use suggested prompt", "^a pig ")],
)
def test_buttons_fill_in_a_known_prompt(visitor, button, known):
    prompt = visitor.page.get_by_label("Prompt", exact=True)
    load_example(visitor)
    prompt.fill("a dog")
    expect(visitor.page.locator("#hint")).to_contain_text(": dog")
    expect(visitor.page.locator("#hint")).not_to_contain_text("--")  # visitors cannot set CLI flags
    visitor.page.get_by_role("button", name=button).press("Enter")
    expect(prompt).to_have_value(re.compile(known))
    expect(visitor.page.locator("#hint")).to_have_text("")
    expect(visitor.page.get_by_role("button", name="Use suggested prompt")).to_have_count(0)
    expect(visitor.page.locator(":is(#prompt textarea, button):focus")).to_have_count(1)


@pytest.mark.extended
def test_custom_model_shows_example_prompts(visitor, flat_folder, tmp_path):
    with served(tmp_path, model=str(flat_folder)) as url:
        other = visitor.popup(url)
        assert other.page.locator("video").count() == 0
        expect(other.page.get_by_role("radio", name="Auto")).to_have_count(0)
        prompt = other.page.get_by_label("Prompt", exact=True)
        expect(prompt).to_have_value("")
        expect(other.page.get_by_role("button", name="Surprise me")).to_have_count(0)
        other.page.get_by_role("button", name=PROMPTS[1]).click()
        assert other.videos(1)
        expect(prompt).to_have_value(PROMPTS[1])
        other.page.close()


@pytest.mark.slow
def test_model_selector(visitor, tmp_path):
    with served(tmp_path, model_selector=True) as url:
        other = visitor.popup(url)
        page, speed = other.page, other.field("Speed")
        emulate(other, "desktop")
        other.pause()
        paper = page.get_by_role("link", name="paper")
        expect(paper).to_have_attribute("href", "https://arxiv.org/abs/2410.24219")
        expect(page.get_by_role("radio", name="Auto")).to_be_checked()
        expect(page.locator("#model-note")).to_contain_text("9M-parameter")
        expect_values(other, {"Prompt": TINY_EXAMPLES[0].prompt})
        assert "--model=tiny " in other.command
        other.tab("Compare")
        expect(other.open_tab).to_contain_text("not a benchmark")

        other.request("a deer runs", Steps=1, Frames=2)
        assert other.videos(1)
        expect(other.status.get_by_role("note")).to_contain_text(["horse", "accept any prompt"])
        assert "horse" in other.command
        check_layout(other, ["body"])
        emulate(other, "desktop")

        other.tab("Motion control")
        page.get_by_role("radio", name="sprites").check()
        expect(speed).to_be_visible()
        expect(other.field("Guidance")).to_have_attribute("placeholder", "Default: 2.5")
        assert load_example(other, 1) == EXAMPLES[1].file.read_bytes()
        assert "--model=sprites " in other.command

        other.settings(Steps=3)
        page.add_init_script(NO_PLAYBACK)
        page.reload()
        expect(page.get_by_role("radio", name="sprites")).to_be_checked()
        expect(page.locator("#examples")).to_contain_text("generated by sprites")
        other.settings()
        expect_values(other, {"Steps": "3"})

        other.tab("History")
        other.open_tab.get_by_role("button", name=re.compile("Thumbnail")).click()
        expect(page.get_by_role("radio", name="Auto")).to_be_checked()
        expect(page.locator("#examples")).to_contain_text("generated by tiny")
        expect_values(other, {"Prompt": "a deer runs", "Steps": "1"})
        assert (other.errors, other.foreign) == ([], [])
        page.close()


@pytest.mark.slow
def test_generate_shows_progress_video_and_downloads(visitor, steps):
    """The layout does not shift in the meantime."""
    page, panel = visitor.page, visitor.panel

    def below():
        """Measure the distance from the top of the panel to the command box."""
        return panel.locator(".command").bounding_box()["y"] - panel.bounding_box()["y"]

    load_example(visitor)
    place = below()
    page.get_by_label("Seed", exact=True).fill("5")
    visitor.request(PROMPT, Steps=7, Frames=2)
    steps.release()
    expect(visitor.status).to_contain_text("Step 1 of 7")
    assert below() == place
    steps.release(5)
    panel.get_by_alt_text("Preview of video 1").wait_for()
    expect(panel.locator(".status progress")).to_have_attribute("value", "6")
    assert below() == place
    steps.release()
    (video,) = visitor.videos(1)
    assert below() == place
    expect(visitor.status).to_contain_text("1 video in")
    player = panel.locator("video:visible")
    assert player.evaluate("v => [v.loop, v.autoplay, v.playsInline]") == [True, True, True]
    start = f"demo-t2v generate '{PROMPT}' --model=sprites --seed 5 --repeat 1 --steps 7 --frames 2"
    assert visitor.command.startswith(start)
    for kind, head in (("mp4", video[:12]), ("gif", b"GIF89a")):
        with page.expect_download() as download:
            panel.get_by_role("link", name=f"Download {kind.upper()}").click()
        assert download.value.path().read_bytes().startswith(head)
        assert download.value.suggested_filename.endswith(f"a-balloon-moves-up-in-the-sky-0.{kind}")


@pytest.mark.slow
def test_a_random_seed_is_shown_and_can_be_used_again(visitor):
    page = visitor.page
    seed = page.get_by_label("Seed", exact=True)
    load_example(visitor)
    page.get_by_role("button", name="Random seed").click()
    expect(seed).to_have_value("")
    used = []
    for _ in range(2):
        visitor.request(PROMPT, Steps=1, Frames=2)
        assert visitor.videos(1)
        used += re.findall(r"seed (\d+)", visitor.status.inner_text())
        assert f"--seed {used[-1]} " in visitor.command
        expect(seed).to_have_value("")
    assert used[0] != used[1]
    page.get_by_role("button", name="Last seed").click()
    expect(seed).to_have_value(used[1])


@pytest.mark.slow
def test_stop_cancels_the_generation(visitor, steps):
    """The generation ends within two steps. Until then, the previous video is paused and hidden."""
    video = visitor.panel.locator("video:visible")
    video.evaluate("video => video.play()")
    visitor.request(PROMPT, Steps=100, Frames=2)
    steps.release()
    expect(visitor.status).to_contain_text("Step 1 of 100")
    for part in ("video", ".command", "a[download]"):
        expect(visitor.panel.locator(f"{part}:visible")).to_have_count(0)
    assert visitor.panel.locator("video").first.evaluate("video => video.paused")
    visitor.stop()
    wait_for_playback(visitor)
    visitor.page.wait_for_timeout(700)
    expect_stopped(visitor)
    expect(video).to_have_count(1)  # the previous video remains
    emulate(visitor, "phone")
    visitor.request(PROMPT, Steps=1, Frames=2)
    for part in (".stage", "button.stop"):  # scrolled past the form
        expect(visitor.panel.locator(part)).to_be_in_viewport(ratio=1)
    steps.release(3)  # two steps for the canceled generation, one for the next
    assert visitor.videos(1)


@pytest.mark.extended
def test_progress_that_arrives_after_stop_is_not_an_error(visitor, steps):
    """Gradio reports a canceled request as a failure, possibly after Stop has been handled."""
    page, held = visitor.page, []
    visitor.request(PROMPT, Steps=2, Frames=2)
    steps.release()
    expect(visitor.status).to_contain_text("Step 1 of 2")
    page.route(re.compile("/cancel|/run/"), lambda route: held.append(route))

    def take(text):
        """Wait for a delayed request whose body contains `text`."""
        for _ in range(600):
            for route in held:
                if text in route.request.post_data:
                    held.remove(route)
                    return route
            page.wait_for_timeout(100)
        pytest.fail(f"No request contains {text}.")

    visitor.panel.get_by_role("button", name="Stop").click()
    take("event_id").continue_()
    page.wait_for_timeout(1000)
    for route in reversed(held):  # the replies overtake each other
        route.fulfill(response=route.fetch())
    page.unroute_all()
    expect_stopped(visitor)
    page.wait_for_timeout(1000)
    expect_stopped(visitor)


@pytest.mark.slow
def test_a_reload_keeps_the_form_the_running_video_and_the_history(visitor, steps):
    """Gradio reloads the page after a lost connection."""
    other = visitor.popup(visitor.address)
    other.tab("Motion control")
    other.page.get_by_label("Motion prompt", exact=True).fill("0: it falls; 1: it rises")
    other.request(PROMPT, "Motion control", Steps=2, Frames=2)
    steps.release()
    expect(other.status).to_contain_text("Step 1 of 2")
    other.page.get_by_label("Prompt", exact=True).fill("a car")
    other.page.reload()
    expect(other.status).to_contain_text("Step 1 of 2")
    expect_values(other, {"Prompt": "a car", "Frame 2": "1", "Motion 2": "it rises"})
    steps.release()
    assert other.videos(1)
    assert f"'{PROMPT}'" in other.command
    expect(other.panel.get_by_role("button", name="Stop")).to_be_hidden()
    other.tab("History")
    other.page.add_init_script(NO_PLAYBACK)
    other.page.reload()
    expect(other.open_tab.locator("img")).to_have_count(1)
    assert other.errors == []
    other.page.close()


@pytest.mark.extended  # test_one_request.py also fills the queue
def test_requests_are_queued_and_rejected_when_the_queue_is_full(visitor, steps):
    steps.release()
    visitor.request(PROMPT, Steps=1, Frames=2)
    assert visitor.videos(1)
    visitor.request(PROMPT, Steps=2, Frames=2)
    steps.release()
    expect(visitor.status).to_contain_text("Step 1 of 2")
    other = visitor.popup(visitor.address)
    other.request(PROMPT)
    expect(other.status).to_contain_text("queue: 1/1")
    visitor.page.get_by_label("Prompt", exact=True).fill("a car")
    visitor.tab("History")  # works even though the queue is full
    visitor.open_tab.get_by_role("button", name=re.compile("Thumbnail")).first.click()
    expect_values(visitor, {"Prompt": PROMPT})
    expect(visitor.panel.locator("video:visible")).to_have_count(1)
    other.page.evaluate(
        """() => {
            const note = () => window.seen.push(document.querySelector('.status').innerText);
            window.seen = [];
            new MutationObserver(note).observe(document.body, {childList: true, subtree: true});
        }"""
    )
    other.stop()
    other.page.wait_for_timeout(700)
    expect_stopped(other)
    assert "Too many" not in " ".join(other.page.evaluate("window.seen"))
    other.request(PROMPT)
    expect(other.status).to_contain_text("Waiting in the queue")
    third = visitor.popup(visitor.address)
    third.request(PROMPT)  # one request may wait
    expect(third.status).to_contain_text("Too many requests")
    expect(third.panel.get_by_role("button", name="Stop")).to_be_hidden()
    expect(third.open_tab.locator("button.start")).to_be_enabled()
    third.page.close()
    other.stop()
    other.page.close()
    visitor.stop()


@pytest.mark.slow
def test_invalid_input_shows_an_error(visitor):
    visitor.panel.locator("video:visible").first.evaluate("video => video.play()")
    visitor.request("<img src=x onerror=alert(1)>")
    expect(visitor.panel.get_by_role("alert")).to_contain_text("HTML")
    assert visitor.page.locator("img[src='x']").count() == 0
    wait_for_playback(visitor)  # the previous video resumes
    visitor.pause()
    visitor.page.get_by_label("Seed", exact=True).fill("-5")
    visitor.request(PROMPT)
    expect_named(visitor.panel.get_by_role("alert"), "Seed", "-5")
    check_layout(visitor)
    visitor.page.get_by_label("Seed", exact=True).fill("")  # later tests share the page


@pytest.mark.slow
def test_the_timeline_editor_writes_the_motion_prompt(visitor):
    page = visitor.page
    motion_prompt = page.get_by_label("Motion prompt", exact=True)
    alert = visitor.open_tab.get_by_role("alert")
    load_example(visitor)
    expect(motion_prompt).to_have_count(0)
    visitor.tab("Motion control")
    page.get_by_label("Prompt", exact=True).fill("a frog falls")
    page.get_by_role("button", name="Add motion").click()
    expect(motion_prompt).to_have_value("0: a frog falls; 8: ")
    expect(alert).to_have_count(0)
    page.get_by_label("Motion 2").fill("a frog moves up")
    expect(motion_prompt).to_have_value("0: a frog falls; 8: a frog moves up")
    for text in ("a car falls", "a frog falls"):  # the first row tracks the prompt
        page.get_by_label("Prompt", exact=True).fill(text)
        expect(motion_prompt).to_have_value(f"0: {text}; 8: a frog moves up")
    expect(alert).to_have_count(0)
    page.get_by_label("Frame 2").fill("20")
    expect_named(alert, "frame 20", "15")
    rows = visitor.open_tab.locator(".timeline-row:visible")
    page.get_by_role("button", name="Generate with this motion").click()
    expect(visitor.panel.get_by_role("alert")).to_contain_text("frame 20")
    page.get_by_label("Frame 2").fill("9")
    visitor.field("Motion crossfade").fill("8")
    expect_named(alert, "7 frames", "8-frame")
    rows.nth(1).get_by_role("button", name="Remove").click()
    expect(motion_prompt).to_have_value("0: a frog falls")
    expect(rows).to_have_count(1)
    motion_prompt.fill("0: a frog falls; 4: a frog grows; 12: a frog falls")
    expect(rows).to_have_count(3)
    expect(page.get_by_label("Frame 3")).to_have_value("12")
    motion_prompt.fill("a frog falls [0-3] | a frog grows [3-4]")
    expect(rows).to_have_count(0)
    visitor.field("Motion crossfade").fill("")
    page.get_by_role("button", name="Add motion").click()
    expect(motion_prompt).to_have_value("0: a frog falls; 12: a frog grows; 14: ")
    motion_prompt.fill("it jumps")
    expect(rows).to_have_count(0)
    expect(motion_prompt).to_have_value("it jumps")
    expect(page.locator("#hint")).to_contain_text(": jumps.")
    visitor.tab("Compare")
    expect(page.locator(".of-motion")).to_be_hidden()


@pytest.mark.slow
def test_motion_controls_appear_in_the_command(visitor):
    load_example(visitor)
    visitor.tab("Motion control")
    visitor.page.get_by_label("Motion prompt", exact=True).fill("0: it falls; 1: it rises")
    visitor.settings(Guidance=5)
    expect(visitor.field("Motion guidance")).to_have_attribute(
        "placeholder", "Default: same as Guidance"
    )
    settings = {"Steps": 1, "Frames": 2, "Motion strength": 1.5, "Content guidance": 2.5}
    visitor.request("a car on the grass", "Motion control", **settings)
    assert visitor.videos(1)
    assert "'--motion-prompt=0: it falls; 1: it rises' --motion-strength 1.5" in visitor.command
    assert "--guidance 5 " in visitor.command
    assert "--content-guidance 2.5" in visitor.command
    assert "--motion-guidance" not in visitor.command
    visitor.page.get_by_label("Frame 2").wait_for()
    check_layout(visitor)


@pytest.mark.slow
def test_compare_shows_two_videos_and_their_flow(visitor):
    """The two videos play in sync."""
    visitor.request(PROMPT, "Compare", **{"Steps": 1, "Frames": 2, "Frames per second": 1})
    off, on = visitor.videos(2)
    assert off != on
    picture = visitor.panel.locator(".picture img")
    assert picture.evaluate("i => i.naturalWidth") >= 160
    downloads = visitor.panel.get_by_role("link", name="Download GIF").first.bounding_box()
    assert picture.bounding_box()["y"] - downloads["y"] < 60
    videos = visitor.panel.locator("video:visible")
    videos.first.evaluate("video => video.play()")
    visitor.page.wait_for_timeout(500)
    first, second = videos.evaluate_all("videos => videos.map(video => video.currentTime)")
    apart = abs(first - second)
    assert min(apart, 2 - apart) < 0.25  # in seconds; one video may already have looped
    check_layout(visitor)


@pytest.mark.slow
def test_attention_tab_shows_attention_maps(visitor):
    visitor.request(PROMPT, "Attention maps", Steps=2, Frames=2)
    assert visitor.videos(1)
    assert visitor.panel.locator(".picture img").evaluate("i => i.naturalHeight") > 300
    check_layout(visitor)


@pytest.mark.slow
def test_grid_tab_generates_a_grid_video(visitor):
    page = visitor.page
    visitor.tab("Generate")
    visitor.settings(Steps=1, Frames=2)
    prompt = page.get_by_label("Prompt", exact=True)
    prompt.fill(shown := "a dog")
    expect(page.locator("#nearest")).to_be_visible()
    visitor.tab("Grid")
    expect(prompt).to_have_count(0)
    expect(page.locator("#hint")).to_be_hidden()
    expect(page.locator("#nearest")).to_be_hidden()
    page.get_by_label("Content prompts").fill("a frog in the sky\na car in the sky")
    page.get_by_label("Motion prompts").fill("a pear falls\n0: a pear moves up; 1: a pear falls")
    visitor.press(page.get_by_role("button", name="Generate grid"))
    assert visitor.videos(1)
    size = "v => [v.videoWidth > 320, v.videoHeight > 320, getComputedStyle(v).imageRendering]"
    assert visitor.panel.locator("video:visible").evaluate(size) == [True, True, "auto"]
    start = "demo-t2v grid '--content=a frog in the sky' '--content=a car"
    assert visitor.command.startswith(start)
    check_layout(visitor)
    emulate(visitor, "desktop")
    visitor.tab("Generate")
    expect(prompt).to_have_value(shown)


@pytest.mark.slow
def test_presets_and_advanced_settings(visitor):
    page = visitor.page
    steps = visitor.field("Steps")
    scheduler, interval = page.get_by_label("Scheduler"), visitor.field("Guidance interval")
    fast, balanced = (page.get_by_role("radio", name=name) for name in ("Fast", "Balanced"))
    load_example(visitor)
    expect(balanced).to_be_checked()
    visitor.settings()
    visitor.advanced_settings()
    fast.check()
    expect(steps).to_have_attribute("placeholder", "Default: 4")
    expect(visitor.page.locator("#form")).to_contain_text("Default: dpm++")
    expect(interval).to_have_attribute("placeholder", "Default: 0.5-1")
    page.get_by_label("Step cache", exact=True).click()
    page.get_by_role("option", name="forecast").click()
    visitor.request(PROMPT)
    expect_named(visitor.status.get_by_role("alert"), "forecast", "16 steps")
    interval.fill("half")
    visitor.request(PROMPT)
    expect(visitor.status.get_by_role("alert")).to_contain_text("Guidance interval")
    steps.fill("3")
    page.get_by_role("radio", name="Best").check()
    expect(steps).to_have_attribute("placeholder", "Default: 16")
    expect(steps).to_have_value("3")
    expect(interval).to_have_value("half")
    load_example(visitor, 1)
    expect(balanced).to_be_checked()
    expect(steps).to_have_attribute("placeholder", "Default: 8")
    expect(scheduler).to_have_value("default")
    expect(interval).to_have_value("")


@pytest.mark.slow
def test_the_second_of_two_quick_presets_applies(visitor):
    page, steps = visitor.page, visitor.field("Steps")
    fast, best = (page.get_by_role("radio", name=name) for name in ("Fast", "Best"))
    visitor.settings()
    best.check()
    expect(steps).to_have_attribute("placeholder", "Default: 16")
    with delayed(visitor, "/run/", '"fast"') as wait:
        fast.check()
        first = wait()
        best.check()
        with page.expect_response(lambda reply: reply.request == first.request):
            first.continue_()
    page.wait_for_timeout(1000)  # lets the steps of Fast appear
    expect(steps).to_have_attribute("placeholder", "Default: 16")
    expect(best).to_be_checked()
    page.get_by_role("radio", name="Balanced").check()  # later tests share the page


@pytest.mark.slow
def test_the_history_loads_results_and_is_private(visitor, steps):
    page = visitor.page
    text = "a car &lt;b&gt; < 3 **bold** ${1+1} {{x}}"
    seed = page.get_by_label("Seed", exact=True)
    seed.fill("11")
    steps.release()
    visitor.request(text, Steps=1, Frames=2)
    made = visitor.videos(1)
    seed.fill("12")
    visitor.request(PROMPT, Steps=2)
    steps.release()
    expect(visitor.status).to_contain_text("Step 1 of 2")
    visitor.tab("History")
    entries = visitor.open_tab.get_by_role("button", name=re.compile("Thumbnail"))
    expect(entries.first).to_contain_text(text)
    steps.release()  # finishes while the History tab is open
    expect(entries.first).to_contain_text(PROMPT)
    visitor.videos(1)
    check_layout(visitor)
    emulate(visitor, "desktop")
    visitor.press(entries.nth(1))
    assert visitor.videos(1) == made
    expect_values(visitor, {"Prompt": text, "Seed": "11", "Steps": "1"})
    expect(page.get_by_role("tab", name="Generate")).to_have_attribute("aria-selected", "true")
    visitor = Visitor(page.context.browser.new_page(), visitor.address)
    visitor.tab("History")
    assert visitor.open_tab.locator("img").count() == 0
    assert text not in visitor.open_tab.inner_text()
    steps.release()
    visitor.request(PROMPT, Steps=1, Frames=2)
    assert visitor.videos(1)
    visitor.tab("History")
    entry = visitor.open_tab.get_by_role("button", name=re.compile("Thumbnail"))
    widths = [part.bounding_box()["width"] for part in (entry, visitor.open_tab)]
    assert widths[0] < widths[1] / 3  # a single thumbnail does not fill the row
    visitor.page.close()
