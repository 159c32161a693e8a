"""Evaluate the built-in models and regenerate the tables and images in the docs.

    python scripts/docs/document_models.py                 run all parts
    python scripts/docs/document_models.py score-tables    rebuild tables from the bundled scores
    python scripts/docs/document_models.py scores page     run the listed parts

The parts run in this order:

    speed            the `--speed` calibration in the model folder
    scores           the scores bundled with the models (324 videos per model)
    score-tables     the score tables in benchmarks/README.md
    metrics          the metrics table in benchmarks/README.md (324 videos per model)
    examples         the example videos for the web UI
    animations       docs/motion.webp, tiny.webp, timeline.webp and handles.webp
    explanation      docs/explain.webp
    comparison       docs/compare.webp and report.webp, from the README's run in runs/backward
    sensitivity      the sensitivity table and chart in benchmarks/
    disentanglement  the disentanglement table, chart and grids in benchmarks/
    page             docs/web.png, captured with Debian's Chromium
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from PIL import Image

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.data.video import read_video, write_video
from demo_t2v.evaluation.results import EvaluationResults, read_results
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.benchmark import evaluate, render_reference
from demo_t2v.evaluation.synthetic.disentanglement import PROMPT_MODES
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.score import (
    PAIRS,
    ScoreReport,
    compute_accuracies,
    read_report,
    save_report,
)
from demo_t2v.loaders.built_in import BUILT_IN

SCORES = {
    "sprites": "score.json",
    "sprites-fast": "score-fast.json",
    "sprites-base": "score-base.json",
}
"""Name of each model's score file, which is stored next to the model folder."""
SCRIPTS = Path(__file__).parents[1]
DOCS = SCRIPTS.parent / "docs"
BENCHMARKS = SCRIPTS.parent / "benchmarks"
MEASUREMENTS = BENCHMARKS / "README.md"
CRITERIA = ("motion", "content", "both")
VARIANTS = (
    "model=sprites-base",
    "model=sprites-fast",
    "motion_strength=1.5",
    "motion_guidance_scale=4",
    "motion_guidance_scale=4 guidance_order=motion",
    "content_guidance_scale=4",
    "bypass_guidance_scale=0.5",
    "speed=1.4x",
)
"""Settings for which disentanglement is measured in addition to the defaults."""


def speed() -> None:
    run(SCRIPTS / "assets/calibrate_speed.py", "sprites", "--across", 8, "--others", 8)


def scores() -> None:
    for model in SCORES:
        save_report(evaluate(model), score_file(model))


def write_score_tables() -> None:
    reports = [read_report(score_file(model)) for model in SCORES]
    replace_block(MEASUREMENTS, "score tables", score_tables(reports))


def metrics() -> None:
    evaluate_command = "-m", "demo_t2v", "evaluate"
    with tempfile.TemporaryDirectory() as folder:
        models = "sprites", "sprites-fast"  # the base model has no motion branch
        files = {name: Path(folder) / f"{name}.json" for name in ("real clips", *models)}
        clips = Path(folder) / "clips"
        clips.mkdir()
        for prompt in list_prompts():
            write_video(render_reference(prompt, 16, 128), clips / f"{prompt.id}.mp4", 8, "mp4")
        run(*evaluate_command, "videos", clips, "--out", files["real clips"])
        for model in models:
            out = Path(folder) / model
            run(*evaluate_command, "sprites.yaml", "--model", model, "--out", out)
            next(out.glob("*.json")).rename(files[model])
        results = {name: read_results(file) for name, file in files.items()}
    replace_block(MEASUREMENTS, "metrics table", metrics_table(results))


def examples() -> None:
    run(SCRIPTS / "assets/example_videos.py")


def animations() -> None:
    for name, *options in (
        ("motion", "--method", "--model", "tiny"),
        ("tiny", "--figures", "--model", "tiny"),
        ("timeline", "--timelines"),
        ("handles", "--handles"),
    ):
        run(SCRIPTS / "docs/motion_pictures.py", DOCS / f"{name}.webp", *options)


def explanation() -> None:
    with tempfile.TemporaryDirectory() as folder:
        picture = Path(folder) / "explanation.png"
        prompts = "a dog runs in the park", "--against", "a dog jumps"
        run("-m", "demo_t2v", "explain", *prompts, "--out", picture)
        save_webp(picture, DOCS / "explain.webp")


def comparison() -> None:
    from playwright.sync_api import sync_playwright

    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        out = Path(folder)
        command = "-m", "demo_t2v", "compare", "--out", out
        run(*command, "a tiger walks in the city", "--run", "runs/backward")
        frames, fps = read_video(out / "side-by-side.mp4")
        first, *others = map(Image.fromarray, frames)
        options = {"duration": round(1000 / fps), "loop": 0, "quality": 80, "method": 6}
        first.save(DOCS / "compare.webp", save_all=True, append_images=others, **options)
        run(*command, "--prompts", "prompts/examples.csv", "--vary", "guidance_scale=2,6")
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu"]
        )
        tab = browser.new_page(viewport={"width": 1120, "height": 945})
        tab.goto((out / "report.html").as_uri())
        tab.wait_for_timeout(3000)  # let the videos start
        tab.screenshot(path=out / "report.png")
        save_webp(out / "report.png", DOCS / "report.webp")


def sensitivity() -> None:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "sensitivity.json"
        files = "--out", file, "--plot", BENCHMARKS / "sensitivity.png"
        run("-m", "demo_t2v", "evaluate", "sensitivity", "--model", "sprites", *files)
        report = json.loads(file.read_text(encoding="utf-8"))
    replace_block(MEASUREMENTS, "sensitivity table", sensitivity_table(report))


def disentanglement() -> None:
    command = "-m", "demo_t2v", "evaluate", "disentanglement", "--model", "sprites"
    with tempfile.TemporaryDirectory() as folder:
        grids, file = Path(folder) / "grids.png", Path(folder) / "disentanglement.json"
        run(*command, "--grid", grids)
        save_webp(grids, BENCHMARKS / "disentanglement.webp")
        variants = [word for variant in VARIANTS for word in ("--variant", variant)]
        chart = BENCHMARKS / "disentanglement_variants.png"
        run(*command, *variants, "--out", file, "--plot", chart)
        report = json.loads(file.read_text(encoding="utf-8"))
    table = disentanglement_table(report["variants"])
    replace_block(MEASUREMENTS, "disentanglement table", table)


def page() -> None:
    from playwright.sync_api import sync_playwright

    command = [sys.executable, "-m", "demo_t2v", "web", "--port", "0"]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server,
        sync_playwright() as playwright,
        ExitStack() as cleanup,
    ):
        cleanup.callback(server.terminate)  # otherwise, an error would wait for the server forever
        picture = Path(folder) / "page.png"
        assert server.stdout is not None
        address = server.stdout.readline().split()[0]
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"),
            args=["--no-sandbox", "--disable-gpu"],
            ignore_default_args=["--hide-scrollbars"],  # the command scrolls sideways
        )
        tab = browser.new_page(viewport={"width": 1280, "height": 1030})
        tab.set_default_timeout(120_000)
        tab.goto(address)
        tab.add_style_tag(content="html { scrollbar-width: none; }")
        tab.locator(".example-videos button").first.click()
        tab.get_by_text("Loaded this example").wait_for()
        tab.get_by_role("button", name="Generate", exact=True).click()
        tab.get_by_text("1 video in").wait_for()
        tab.evaluate("scrollTo(0, 0)")
        tab.wait_for_timeout(2000)  # let scrolling and video loading finish
        half = "video => { video.pause(); video.currentTime = video.duration / 2; }"
        tab.locator("#result video").evaluate(half)
        tab.wait_for_timeout(500)
        tab.screenshot(path=picture)
        browser.close()
        Image.open(picture).convert("RGB").save(DOCS / "web.png", optimize=True)


PARTS = {
    "speed": speed,
    "scores": scores,
    "score-tables": write_score_tables,
    "metrics": metrics,
    "examples": examples,
    "animations": animations,
    "explanation": explanation,
    "comparison": comparison,
    "sensitivity": sensitivity,
    "disentanglement": disentanglement,
    "page": page,
}


def run(*args: Path | str | int) -> None:
    """Run Python with the given arguments."""
    subprocess.run([sys.executable, *map(str, args)], check=True)


def save_webp(picture: Path, target: Path) -> None:
    """Convert an image to WebP."""
    Image.open(picture).convert("RGB").save(target, quality=80, method=6)


def score_file(model: str) -> Path:
    """Return the path of the score file bundled with a built-in model."""
    return BUILT_IN[model].parent / SCORES[model]


def block(name: str) -> re.Pattern[str]:
    """Build a pattern that matches the text between the named marker comments."""
    return re.compile(rf"(?<=<!-- {name} -->\n).*?(?=<!-- end of {name} -->)", re.DOTALL)


def replace_block(page: Path, name: str, text: str) -> None:
    """Replace the text between the named marker comments in a docs page."""
    updated, count = block(name).subn(lambda _: text, page.read_text(encoding="utf-8"))
    if count != 1:
        raise SystemExit(f"{page} must contain exactly one pair of '{name}' marker comments.")
    with atomic_write(page) as partial:
        partial.write_text(updated, encoding="utf-8")
    print(f"wrote {page}: {name}", flush=True)


def score_tables(reports: Iterable[ScoreReport]) -> str:
    """Format a Markdown table of each model's accuracy with 95% intervals."""
    rows = []
    for model in (report.subjects[0] for report in reports):
        for kind, held_out in PAIRS.items():
            videos = model.select_split(held_out)
            right = compute_accuracies(videos)
            shares = (percent(right[criterion]) for criterion in CRITERIA)
            rows.append((f"`{model.name}`", kind, str(len(videos)), *shares))
    return f"\n{table(('model', 'pairs', 'videos', *CRITERIA), rows)}\n\n"


def metrics_table(results: Mapping[str, EvaluationResults]) -> str:
    """Format a Markdown table of all computed metrics with 95% intervals."""
    rows: dict[str, list[str]] = {}
    for column, item in enumerate(results.values(), start=1):
        for metric in item.metrics:
            if metric.figure is not None:
                row = rows.setdefault(metric.name, [metric.name, *[""] * len(results)])
                row[column] = shown(metric.figure.value, metric.figure.interval, 3)
    return f"\n{table(('metric', *results), rows.values())}\n\n"


def sensitivity_table(report: Mapping[str, Any]) -> str:
    """Format a Markdown table of each encoder's cosine distance by part of speech."""
    lists = report["word_lists"]
    rows: dict[str, list[str]] = {}
    for item in report["sensitivities"]:
        kind, part, figure = item["describes"], item["part"], item["cosine"]
        row = rows.setdefault(part, [f"{part} ({kind})", str(len(lists[kind][part]))])
        row.append(shown(figure["value"], figure["interval"], 2))
    headers = "part of speech", "words", "content encoder", "motion encoder"
    return f"\n{table(headers, rows.values())}\n\n"


def shown(value: float, interval: Sequence[float] | None, digits: int) -> str:
    """Format a value and its optional interval, as in `0.25 (0.2 to 0.3)`."""
    if interval is None:
        return f"{value:.{digits}g}"
    low, high = interval
    return f"{value:.{digits}g} ({low:.{digits}g} to {high:.{digits}g})"


def disentanglement_table(variants: Iterable[Mapping[str, Any]]) -> str:
    """Format a Markdown table of correct videos per control method, and the distance ratios."""
    rows = []
    for variant in variants:
        grids = {grid["handle"]: grid for grid in variant["grids"]}
        counts = [
            grids[method]["right"]["both"]["right"] if method in grids else ""
            for method in PROMPT_MODES
        ]
        ratios = [
            grids[PROMPT_MODES[0]][f"{name} distance"]["ratio"] for name in ("colour", "track")
        ]
        name = variant["variant"].removeprefix("model=")
        rows.append((f"`{name}`", *map(str, counts), *(f"{ratio:.2g}" for ratio in ratios)))
    modes = "single prompt", "bare motion prompt", "caption of another object"  # as in PROMPT_MODES
    headers = "variant", *modes, "color score", "track score"
    return f"\n{table(headers, rows)}\n\n"


def percent(share: Proportion) -> str:
    """Format a proportion as a percentage with its confidence interval."""
    low, high = (100 * end for end in share.interval)
    return f"{100 * share.right / share.count:.0f}% ({low:.0f} to {high:.0f})"


def table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (headers, ["---"] * len(headers), *rows))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all of them")
    selected = parser.parse_args().parts
    if unknown := set(selected) - PARTS.keys():
        parser.error(
            f"Unknown parts: {', '.join(sorted(unknown))}. Choose from {', '.join(PARTS)}."
        )
    for name, part in PARTS.items():
        if name in selected or not selected:
            print(f"{name} ...", flush=True)
            part()


if __name__ == "__main__":
    main()
