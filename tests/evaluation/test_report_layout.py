"""Reports hide nothing in a PDF from pdfLaTeX, in a browser window, or on a printed page."""

import random
import re
import shutil
import subprocess
from collections import Counter
from dataclasses import replace
from html import unescape
from itertools import pairwise

import pytest

from demo_t2v.evaluation.report.rendering import (
    build_section_tables,
    layout_interval_plot,
    render_report,
)
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import MetricResult
from demo_t2v.evaluation.statistics import Estimate
from helpers.browser import chromium, needs_chromium
from helpers.report_results import MODELS, make_results, save_all

needs_latex = pytest.mark.skipif(
    not (shutil.which("pdflatex") and shutil.which("pdftotext")),
    reason="needs pdflatex and pdftotext: apt-get install texlive-latex-recommended poppler-utils",
)
NUMBER = re.compile(r"\d+\.\d+")
OPTIONS = "scheduler=ddim, num_inference_steps=2, motion_strength=0.5, height="
SPECIAL = r"a_b 50% & <i> \input{x}"
ODD_NAMES = [SPECIAL, "W" * 80, "run_9-" * 13 + "ab", f"tiny, {OPTIONS}64", f"tiny, {OPTIONS}32"]
DOCUMENT = r"""\documentclass{article}\usepackage{booktabs}\usepackage[T1]{fontenc}
\pdfpagewidth=20in \pdfpageheight=20in \textwidth=%sbp \textheight=%sbp \pagestyle{empty}
\hoffset=-1in \voffset=-1in \oddsidemargin=0pt \topmargin=0pt \headheight=0pt \headsep=0pt
\begin{document}\input{report}\end{document}"""
ARTICLE, CONFERENCE = (343.7, 547.9), (396, 648)  # text areas in PDF points
A4_WIDTH = 718  # pixels between margins of 1 cm


def build(benchmark, names, num_videos=12):
    return [make_results(name, benchmark, n, num_videos) for n, name in enumerate(names)]


def add_metrics(results, figures):
    metrics = [MetricResult(name, figure, {}) for name, figure in figures.items()]
    return replace(results, metrics=[*results.metrics, *metrics])


def build_uneven():
    """No paired tests, a metric of only one model, a note with a long name, and tiny numbers."""
    *others, last = build("mine", ODD_NAMES[:3], num_videos=1)
    figures = {f"CLIPSIM ({'folder/' * 9})": Estimate(-1.234e-6, (-1.235e-6, -1.233e-6), 1)}
    return [replace(item, notes=["a note"]) for item in others] + [add_metrics(last, figures)]


def build_long():
    """More metrics than fit on a page."""
    figures = {f"metric {n}": Estimate(n + 0.5, (n + 0.25, n + 0.75), 12) for n in range(40)}
    columns = [add_metrics(item, figures) for item in build("mine", MODELS[:2])]
    for item in columns:
        for row in item.videos:
            row |= dict.fromkeys(figures, row["temporal flickering"])
    return columns


def build_sweep(count, num_videos=12):
    """The default metrics for checkpoints at two strengths, with the widest usual intervals."""
    figures = {
        "motion similarity": (-0.08123, -0.1234, -0.03912, "higher"),
        "temporal flickering": (97.78, 97.12, 98.44, "higher"),
        "flow score (Lucas-Kanade)": (0.7059, 0.5123, 0.9123, ""),
        "dynamic degree (Lucas-Kanade)": (87.5, 52.91, 97.76, ""),
        "warp error (Lucas-Kanade)": (0.0006601, 0.0003601, 0.0009601, "lower"),
    }
    settings = {"estimator version": 4}
    metrics = [
        MetricResult(name, Estimate(value, (low, high), num_videos), settings, better=better)
        for name, (value, low, high, better) in figures.items()
    ]
    names = [f"step {50 * (n // 2 + 1)}, lora_strength={(0.5, 1)[n % 2]}" for n in range(count)]
    rows = [{"name": f"{n}.mp4"} for n in range(num_videos)]
    return [replace(item, metrics=metrics, videos=rows) for item in build("mine", names)]


CASES = {
    "one model": lambda: build("msr-vtt-2048", MODELS[:1]),
    "msr-vtt": lambda: build("msr-vtt-2048", MODELS[:2]),
    "evalcrafter": lambda: build("evalcrafter", MODELS[:2]),
    "table 5": lambda: build("table 5", MODELS[:2]),
    "five models": lambda: build("evalcrafter", MODELS[:5]),
    "five without quotes": lambda: build("mine", MODELS[:5]),
    "seven models": lambda: build("all of VBench", MODELS),
    "odd names": lambda: build("msr-vtt-2048", ODD_NAMES),
    "shared options": lambda: build("mine", [f"{name}, {OPTIONS}32" for name in ("tiny", "toys")]),
    "uneven": build_uneven,
    "long": build_long,
    "sweep": lambda: build_sweep(11),
    "32 columns": lambda: build_sweep(32),
    "32 columns of one video": lambda: build_sweep(32, num_videos=1),
}
LARGE_CASES = ("seven models", "long", "sweep", "32 columns", "32 columns of one video")


@pytest.fixture(scope="module")
def get_section(tmp_path_factory):
    sections = {}

    def get(case):
        if case not in sections:
            files = save_all(tmp_path_factory.mktemp("results"), CASES[case]())
            (sections[case],) = make_sections(files)
        return sections[case]

    return get


def typeset(folder, sections, area):
    """Compile the report, and return the log and each word with its right and bottom edges."""
    (folder / "report.tex").write_text(render_report("tex", sections), encoding="utf-8")
    (folder / "main.tex").write_text(DOCUMENT % area, encoding="utf-8")
    for command in ("pdflatex -halt-on-error main.tex", "pdftotext -raw -bbox main.pdf"):
        done = subprocess.run(command.split(), cwd=folder, capture_output=True, input=b"")
        assert done.returncode == 0, done.stdout[-1000:]
    page = (folder / "main.html").read_text("utf-8", "replace")
    boxes = re.findall(r'xMin="(\S+)" yMin="\S+" xMax="(\S+)" yMax="(\S+)">([^<]*)<', page)
    words = [(unescape(word), *map(float, edges)) for *edges, word in boxes]
    return (folder / "main.log").read_text("utf-8", "replace"), words


@pytest.mark.slow
@needs_latex
@pytest.mark.parametrize(
    "area",
    [ARTICLE, pytest.param(CONFERENCE, marks=pytest.mark.extended)],
    ids=["article", "conference"],
)
@pytest.mark.parametrize("case", CASES)
def test_every_value_is_legible_inside_the_text_area(case, area, get_section, tmp_path):
    section = get_section(case)
    log, words = typeset(tmp_path, [section], area)
    visible = Counter()
    for word, left, right, bottom in words:
        is_legible = right - left >= 3 * sum(map(str.isdigit, word))  # 6 pt digits are 3 pt wide
        if right <= area[0] + 1 and bottom <= area[1] + 4 and is_legible:
            visible.update(NUMBER.findall(word))
    tables = build_section_tables(section)
    cells = [cell for table in tables for row in table.rows for cell in row[2:]]
    assert Counter(NUMBER.findall(" ".join(cells))) - visible == Counter()
    assert re.findall(r"Overfull.*|Float too large.*", log) == []


@pytest.mark.slow
@needs_latex
def test_names_stay_text_in_the_pdf(get_section, tmp_path):
    _, words = typeset(tmp_path, [get_section("odd names")], ARTICLE)
    text = "".join(word for word, *_ in words)
    for name in ODD_NAMES:
        assert name.replace(" ", "") in text


@pytest.mark.slow
@needs_latex
def test_number_of_tables_is_not_limited(get_section, tmp_path):
    """LaTeX holds back at most 52 floats."""
    section = get_section("seven models")
    tests = [(name, f"{pair} {n}", test) for n in range(4) for name, pair, test in section.tests]
    _, words = typeset(tmp_path, [replace(section, tests=tests)], ARTICLE)
    counts = Counter(word for word, *_ in words)
    assert counts["Table"] > 84
    assert counts["no"] + counts["yes"] >= len(tests)


def split_floats(section):
    return re.findall(r"(?s)\\begin\{table\}.*?\\end\{table\}", render_report("tex", [section]))


def list_row_names(part):
    return re.findall(r"(?m)^ +\\raggedright (.*?) &", part.replace(r"\allowbreak{}", ""))


@pytest.mark.parametrize(
    ("case", "num_parts"), [("sweep", 1), ("32 columns of one video", 1), ("32 columns", 3)]
)
def test_each_column_is_one_row_with_all_default_metrics(case, num_parts, get_section):
    section = get_section(case)
    parts = split_floats(section)
    assert len(parts) == num_parts
    names = [name for part in parts for name in list_row_names(part)]
    assert names == [item.subject.replace("_", r"\_") for item in section.columns]


def test_many_metrics_continue_in_parts_that_all_have_the_baseline(tmp_path):
    (section,) = make_sections(save_all(tmp_path, build("evalcrafter", MODELS[:2], 1)))
    first, *others = floats = split_floats(section)
    assert list_row_names(first) == MODELS[:2]
    assert all(list_row_names(part)[:2] == MODELS[:2] for part in others[:-1])
    assert floats[-1].count("(quoted)") == 3
    assert "continued" not in first
    for number, part in enumerate(others, 2):
        assert f"part {number} of {len(floats)}" in part


def test_each_part_of_the_tests_names_its_models_once(get_section):
    parts = [part for part in split_floats(get_section("long")) if "& significant" in part]
    assert len(parts) > 1
    assert {part.count("models/modelscopet2v minus models/demo") for part in parts} == {1}


def test_video_counts_get_a_row_only_if_they_differ(get_section, tmp_path):
    (section,) = make_sections(save_all(tmp_path, build("table 5", MODELS[:2], 1)))
    (part,) = split_floats(section)
    assert list_row_names(part)[-1] == "videos"
    assert "1838 or 1875" in part
    assert "covers 12 videos" in split_floats(get_section("sweep"))[0]


@pytest.mark.parametrize("ending", ["html", "md", "tex"])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_stored_intervals_are_shown_from_three_videos(ending, count, tmp_path):
    text = render_report(ending, make_sections(save_all(tmp_path, build_sweep(1, count))))
    assert ("97.12" in text) == ("95" in re.findall(r"(95)\\?%", text)) == (count == 3)
    assert ('<line class="interval' in text) == (count == 3 and ending == "html")


@needs_latex
def test_names_in_any_script_compile_and_differ(tmp_path):
    columns = build("mine", ["negative=模糊", "negative=低质量"])
    _, words = typeset(tmp_path, make_sections(save_all(tmp_path, columns)), ARTICLE)
    text = "".join(word for word, *_ in words)
    assert "1:negative=[...]minus2:negative=[...]" in text


@pytest.mark.slow
@needs_latex
def test_notes_follow_the_tables_of_the_previous_section(get_section, tmp_path):
    second = replace(get_section("one model"), title="Second", notes=["Remark"])
    _, words = typeset(tmp_path, [get_section("five models"), second], ARTICLE)
    text = " ".join(word for word, *_ in words)
    assert text.rindex("minus") < text.index("Notes (Second) Remark")


def test_number_without_an_interval_stays_in_one_piece(tmp_path):
    figures = {"KID": Estimate(-1.234e-6, None, 1), "noise": Estimate(-2e-7, None, 1)}
    columns = [add_metrics(item, figures) for item in build("mine", ODD_NAMES, 1)]
    text = render_report("tex", make_sections(save_all(tmp_path, columns)))
    assert text.count("& $-$0.000001234 ") == text.count("& $-$2.000e-07 ") == len(columns)


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def open_report(browser, section, width, media="screen"):
    page = browser.new_page(viewport={"width": width, "height": 768})
    page.emulate_media(media=media)
    page.set_content(render_report("html", [section]))
    return page


LIST_HIDDEN_CELLS = """() => [...document.querySelectorAll('.wide td, .wide th')].filter(cell => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    const text = range.getBoundingClientRect();
    const frame = cell.closest('.wide').getBoundingClientRect();
    return text.left < Math.max(frame.left, 0) - 1
        || text.right > Math.min(frame.right, innerWidth) + 1;
}).map(cell => cell.textContent)"""


@pytest.mark.slow
@needs_chromium
@pytest.mark.parametrize(
    ("width", "media"),
    [
        (1366, "screen"),
        pytest.param(1920, "screen", marks=pytest.mark.extended),
        (A4_WIDTH, "print"),
    ],
)
@pytest.mark.parametrize("case", [case for case in CASES if case not in LARGE_CASES])
def test_no_cell_is_hidden_on_screen_or_on_paper(case, width, media, get_section, browser):
    with open_report(browser, get_section(case), width, media) as page:
        assert page.evaluate(LIST_HIDDEN_CELLS) == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width


@pytest.mark.slow
@needs_chromium
def test_color_keys_are_printed(get_section, browser):
    with open_report(browser, get_section("msr-vtt"), A4_WIDTH, "print") as page:
        script = "keys => keys.map(key => getComputedStyle(key).printColorAdjust)"
        assert page.locator(".key").evaluate_all(script) == ["exact"] * 2


READ_PLOT = """figure => {
    const read = item => ({ text: item.textContent, ...item.getBoundingClientRect().toJSON() });
    const list = selector => [...figure.querySelectorAll(selector)].map(read);
    return [read(figure), list('.name'), list('circle')];
}"""


@pytest.mark.slow
@needs_chromium
@pytest.mark.parametrize("case", ["shared options", "odd names", "five models"])
def test_each_row_of_a_plot_shows_its_whole_name(case, get_section, browser):
    section = get_section(case)
    with open_report(browser, section, 1366) as page:
        figure, lines, dots = page.locator("figure").first.evaluate(READ_PLOT)
    assert all(line["left"] >= figure["left"] for line in lines)
    assert all(below["top"] - above["top"] >= 12 for above, below in pairwise(lines))
    text = "".join(line["text"] for line in lines).replace(" ", "")
    metric = next(iter(section.metrics))
    names = [item.subject.replace(" ", "") for item in section.columns if metric in item.estimates]
    assert text == "".join(names)
    remaining = iter(lines)
    for name, dot in zip(names, dots, strict=True):
        own = [next(remaining)]
        while "".join(line["text"] for line in own).replace(" ", "") != name:
            own.append(next(remaining))
        assert own[0]["top"] < dot["top"] + dot["height"] / 2 < own[-1]["bottom"]


@pytest.mark.parametrize(
    ("interval", "labels"),
    [
        ((20, 60), ["20", "30", "40", "50", "60"]),
        ((0.000631, 0.0006355), ["0.000631", "0.000633", "0.000635"]),
    ],
)
def test_an_axis_omits_only_labels_that_would_overlap(interval, labels):
    (column,) = build("mine", MODELS[:1])
    column = add_metrics(column, {"error": Estimate(interval[0], interval, 12)})
    _, ticks, _ = layout_interval_plot("error", [column], 172, 390)
    assert [f"{tick:.6g}" for tick in ticks] == labels


@pytest.mark.slow
@needs_chromium
def test_axis_labels_do_not_overlap(tmp_path, browser):
    rng, figures = random.Random(0), {}
    for number in range(300):
        low = rng.choice((-1, 1)) * 10 ** rng.uniform(-7, 7)
        high = low + abs(low) * 10 ** rng.uniform(-6, 1)
        figures[f"metric {number}"] = Estimate(low, (low, high), 12)
    columns = [add_metrics(item, figures) for item in build("mine", MODELS[:2])]
    (section,) = make_sections(save_all(tmp_path, columns))
    script = """plots => plots.map(plot => [...plot.querySelectorAll('.tick')].map(
        label => label.getBoundingClientRect().toJSON()))"""
    with open_report(browser, section, 1366) as page:
        axes = page.locator("figure").evaluate_all(script)
    assert len(axes) > 300
    for labels in axes:
        assert labels
        assert all(left["right"] < right["left"] for left, right in pairwise(labels))


@needs_latex
@pytest.mark.parametrize(
    "difference",
    [
        "steps 2, such as 实验/1-a.mp4",
        "motion prompt “кошка”, such as второй опыт/1-кошка.mp4",
        "motion prompt “«кошка»”, such as Ħamrun/1-a.mp4",
        "motion 0: кошка, such as 1-a.mp4",  # as stored by 0.24
    ],
)
def test_the_note_about_mixed_videos_compiles_with_any_script(tmp_path, difference):
    note = f"mixes videos (1 with {difference}; 2 in café«Łą»/1.mp4)"
    (results,) = build("mine", MODELS[:1])
    sections = make_sections(save_all(tmp_path, [replace(results, notes=[note])]))
    _, words = typeset(tmp_path, sections, ARTICLE)
    text = " ".join(word for word, *_ in words)
    assert "[...]" in text
    assert "2 in caf" in text
    assert "café«Łą»/1.mp4" in render_report("tex", sections)
