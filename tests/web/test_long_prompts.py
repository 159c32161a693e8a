"""The web UI accepts long prompts, and says when it refuses one or a model reads only a part."""

import re

import pytest
from diffusers import LTXPipeline

from demo_t2v.config import InferenceConfig
from demo_t2v.web.error_messages import format_error_message
from demo_t2v.web.request import BASIC_FIELDS, GenerationRequest
from demo_t2v.web.server import open_session
from helpers.backbone_runs import save_wan
from helpers.browser import Visitor, chromium, needs_chromium, served
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_video_models import ltx_components
from helpers.variations import extended

OPTIONS = dict(zip(BASIC_FIELDS, (7, 1, 1, 9, 64, 64, 8, 2.5), strict=True))
FULL = "a car moves up " * 7 + "a car"  # the 30 tokens that `sprites` reads


def save_ltx(folder):
    LTXPipeline(**ltx_components()).save_pretrained(folder)
    return folder


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIO_TEMP_DIR", str(tmp_path))  # restores what `open_session` overwrites

    def open_model(model_selector=False, **settings):
        config = InferenceConfig(device="cpu", **settings)
        return open_session(config, tmp_path, model_selector=model_selector)

    return open_model


@pytest.fixture(scope="module")
def session(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sprites")
    config = InferenceConfig(model="sprites", device="cpu", negative_prompt=f"{FULL} shrinks")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADIO_TEMP_DIR", str(folder))
        return open_session(config, folder)


def generate(session, prompt, motion="", tab="generate"):
    request = GenerationRequest(tab, prompt, motion, OPTIONS)
    *_, result = session.generate(request)
    return result


def list_truncations(*arguments):
    """Return the token limit and the quoted text of each note about a truncated prompt."""
    notes = [note for note in generate(*arguments).request.notes if "Truncated" in note]
    return [re.search(r"(\d+) tokens.*?'(.*)'", note).groups() for note in notes]


@pytest.mark.parametrize(
    ("tab", "prompt", "motion", "dropped"),
    [
        ("generate", f"{FULL} falls", "", ["falls"]),
        extended("compare", f"{FULL} falls", "", ["falls"]),
        ("attention", "a car", f"{FULL} grows", ["grows"]),
        ("decompose", f"{FULL} falls", f"0: it spins; 4: {FULL} grows", ["falls", "grows"]),
        extended("grid", f"a frog\n{FULL} falls", f"{FULL} grows\nit spins", ["falls", "grows"]),
    ],
    ids=["generate", "compare", "attention", "timeline", "grid"],
)
def test_every_request_quotes_its_own_dropped_text_once(session, tab, prompt, motion, dropped):
    for _ in range(2):
        notes = list_truncations(session, prompt, motion, tab)
        assert sorted(notes) == [("30", text) for text in dropped]
    assert list_truncations(session, FULL) == []


@pytest.mark.parametrize(
    ("save", "words", "tokens"),
    [(save_wan, 510, 510), (save_ltx, 254, 254), (save_ltx2, 512, 1023)],
    ids=["Wan", "LTX-Video", "LTX-2"],
)
def test_backbones_report_dropped_text_with_and_without_a_motion(
    serve, tmp_path, save, words, tokens
):
    # Wan removes the double spaces before it truncates the negative prompt.
    session = serve(model=str(save(tmp_path / "model")), negative_prompt="b  " * 600)
    full, rest = " ".join(["a"] * words), 'she says "it\'s Tom & Jo" --ar 16:9'
    for _ in range(2):
        assert list_truncations(session, f"{full} {rest}") == [(str(tokens), rest)]
    assert list_truncations(session, full) == []
    ((_, dropped),) = list_truncations(session, f"{full} {rest}", "a", "decompose")
    assert dropped.endswith(f"a {rest}")
    with pytest.raises(ValueError, match="Shorten it") as error:
        generate(session, "a", f"{full} a", "decompose")
    assert "motion prompt 'a a" in format_error_message(error.value)


def test_captions_and_notes_shorten_a_long_prompt(serve, session):
    prompt = "a fox leaps into a snowdrift " * 60
    caption = generate(session, prompt).caption
    assert caption == f"{prompt[:297]}... · seed 7 · 1 step"
    selector = serve(model_selector=True)
    values = selector.limits.get_initial_values()
    notes = selector.read_form("tiny", "grid", prompt, "it jumps", *values).notes
    assert f"'{prompt[:297]}...'" in notes[0]


@pytest.fixture(scope="module")
def visitor(tmp_path_factory):
    with served(tmp_path_factory.mktemp("page"), model="sprites") as url, chromium() as browser:
        yield Visitor(browser.new_page(viewport={"width": 390, "height": 844}), url)


def paste(visitor, label, text):
    """Replace the text of a box. Unlike `fill`, this is subject to the box's `maxlength`."""
    box = visitor.page.get_by_label(label, exact=True)
    box.fill("")
    visitor.page.keyboard.insert_text(text)
    return box


@pytest.mark.slow
@needs_chromium
def test_a_prompt_at_the_limit_is_used_and_its_note_is_text_that_fits_a_phone(visitor):
    prompt = f'{FULL} & " '.ljust(1800, "w")
    visitor.settings(Steps=1, Frames=2)
    for text, quoted in ((prompt, "'& \" ...'"), (prompt.replace('& "', "www"), "'www")):
        paste(visitor, "Prompt", text)
        visitor.press(visitor.open_tab.locator("button.start"))
        visitor.videos(1)
        assert text in visitor.command.replace('""', '"')  # cmd.exe doubles quotation marks
        note = visitor.panel.get_by_role("note").filter(has_text="Truncated")
        assert quoted in note.inner_text()
        assert note.evaluate("note => note.scrollWidth <= note.clientWidth")


@pytest.mark.slow
@needs_chromium
@pytest.mark.parametrize(
    ("tab", "label", "name"),
    [
        *((tab, "Prompt", "prompt") for tab in ("Generate", "Compare", "Attention maps")),
        ("Motion control", "Prompt", "prompt"),
        ("Motion control", "Motion prompt", "motion prompt"),
        ("Grid", "Content prompts", "content prompt 1"),
        ("Grid", "Motion prompts", "motion prompt 1"),
    ],
)
def test_a_prompt_above_the_limit_is_refused_and_stays_in_its_box(visitor, tab, label, name):
    prompt = "a car " * 300 + "s"
    visitor.tab(tab)
    if tab != "Grid":
        visitor.field("Prompt").fill("a car")
    box = paste(visitor, label, prompt)
    status = visitor.submit(visitor.open_tab.locator("button.start").click)
    assert status.startswith(f"The {name} is longer than 1800 characters.")
    assert box.input_value() == prompt
    assert box.get_attribute("maxlength") == "10000"
    assert box.bounding_box()["height"] < 300  # the text scrolls
    box.fill("a car")  # later tests share the page


@pytest.mark.slow
@needs_chromium
@pytest.mark.parametrize("length", [1801, 10_000])
def test_a_timeline_row_with_an_overlong_prompt_can_be_removed(visitor, length):
    from playwright.sync_api import expect

    visitor.tab("Motion control")
    visitor.settings(**{"Frames": "", "Motion prompt": ""})
    expect(visitor.page.locator("#timeline-check [data-frames='16']")).to_be_attached()
    expect(visitor.open_tab.get_by_role("alert")).to_have_count(0)
    paste(visitor, "Prompt", "x" * length)
    visitor.page.get_by_role("button", name="Add motion").click()
    rows = visitor.page.locator(".timeline-row:visible")
    expect(rows).to_have_count(2)
    expect(visitor.open_tab.get_by_role("alert")).to_contain_text("longer than")
    visitor.page.get_by_role("button", name="Remove").first.click()
    expect(rows).to_have_count(1)
