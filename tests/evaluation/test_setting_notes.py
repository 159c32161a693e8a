"""Tests for the report's notes on generation settings, and for the settings that results store."""

import json
import re
from dataclasses import replace
from html import unescape
from pathlib import Path

import numpy as np
import pytest
from markdown_it import MarkdownIt

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.data.video import write_video
from demo_t2v.data.video.writing import BENCHMARK_ENCODING
from demo_t2v.evaluation.generation_settings import apply_video_settings
from demo_t2v.evaluation.report.rendering import render_report
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    format_subject,
    read_results,
    save_results,
)
from demo_t2v.evaluation.statistics import Estimate
from helpers.backbone_runs import save_wan
from helpers.in_process import run
from helpers.published_layout import NEGATIVE_PROMPT
from helpers.tiny_pipeline import make_tiny_pipeline

PREFIX = "Generation settings differ. "
USUAL = get_video_settings(InferenceConfig(num_inference_steps=50, guidance_scale=9))
USUAL |= {"negative_prompt": "", "num_frames": 2, "height": 32, "width": 32, "dtype": "float16"}
HOSTILE = "a|b 50% <script>alert(1)</script> \\input{x}\nnext"


def column(subject, generation=None, frames=2, notes=(), **settings):
    """Build results whose generation settings differ from `USUAL` by `generation`."""
    if generation is not None:
        settings["generation"] = USUAL | generation
    rows = [{"name": "0.mp4", "prompt": "a dog", "frames": frames, "sha256": subject}]
    metrics = [MetricResult("blur", Estimate(1.0, None, 1), {})]
    return EvaluationResults(subject, "", settings, metrics, rows, {}, notes=notes)


def with_options(results, **options):
    """Name results like a benchmark run with non-default options."""
    subject = format_subject(results.subject, options)
    return replace(results, subject=subject, subject_options=options)


@pytest.fixture
def compare(tmp_path):
    """Return a function that builds the report section for some results.

    The function also checks that the same results in format 2 give the same section.
    """

    def build(*columns):
        files = [tmp_path / f"{number}.json" for number in range(len(columns))]
        for item, file in zip(columns, files, strict=True):
            save_results(item, file)
        section = make_sections(files)[0]
        for file in files:
            tree = json.loads(file.read_bytes())
            del tree["subject_options"], tree["float32_retries"]
            file.write_text(json.dumps(tree | {"format": 2}))
        assert make_sections(files)[0] == section
        return section

    return build


def list_notes(section):
    return [note.removeprefix(PREFIX) for note in section.notes if note.startswith(PREFIX)]


def list_differences(section):
    """Return for each note the settings that it names, by group of columns."""
    return [dict(re.findall(r"For (.*?): (.*?)\.(?= For |$)", n)) for n in list_notes(section)]


def succeed(folder, *words):
    done = run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("change", "first", "second"),
    [
        ({"negative_prompt": "static"}, "negative prompt empty", "negative prompt “static”"),
        ({"num_inference_steps": 25}, "steps 50", "steps 25"),
        ({"guidance_scale": 7.5}, "guidance 9", "guidance 7.5"),
        ({"scheduler": "ddim"}, "scheduler default", "scheduler ddim"),
        ({"dtype": "bfloat16"}, "dtype float16", "dtype bfloat16"),
        ({"format": "gif"}, "format mp4", "format gif"),
        ({"num_frames": 4}, "frames 2", "frames 4"),
        ({"fp8": True}, "fp8 off", "fp8 on"),
        ({"vae_tiling": "max_memory"}, "vae tiling off", "vae tiling on"),
        ({"cache": "deep", "cache_interval": 3}, "cache none", "cache deep"),
        (
            {"motion_guidance_interval": [0.5, 1.0]},
            "motion guidance interval 0 to 1",
            "motion guidance interval 0.5 to 1",
        ),
        (
            {"lora": "/home/ada/hop.safetensors", "lora_hash": "0123456789abcdef"},
            "LoRA none",
            "LoRA “hop.safetensors” (hash 01234567)",
        ),
    ],
)
def test_note_names_the_setting_and_the_columns(compare, change, first, second):
    section = compare(column("a", {}), column("b", change), column("c", {}))
    assert list_differences(section) == [{"a and c": first, "b": second}]


@pytest.mark.parametrize(
    "shared", [{"guidance_scale": 0.5}, {"guidance_scale": 4, "content_guidance_scale": 2}]
)
def test_a_repeated_scale_gets_a_note_if_it_can_change_the_videos(compare, shared):
    scale = shared["guidance_scale"]
    section = compare(column("a", shared), column("b", shared | {"motion_guidance_scale": scale}))
    assert list_differences(section) == [
        {"a": "motion guidance default", "b": f"motion guidance {scale}"}
    ]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (column("a", {}), column("b", {"seed": 7})),
        (column("a", {}), column("b", {"guidance_scale": 9, "content_guidance_scale": 9.0})),
        (column("a", {"guidance_scale": 0}), column("b", {"guidance_scale": 1})),
        (column("a", {}), column("b", {"fp8": False, "timestep_spacing": "linspace"})),
        (column("a", {"fp8": True}), column("b", {"fp8": "max_memory"})),
        (column("a", {"fp8": True}), column("b", {}, mixed_settings=["fp8"])),
        (column("a", {"fp8": True, "num_inference_steps": 3}), column("other tool")),
        (column("a", {}), column("b", {"dtype": "auto"})),
        (column("a", {}), column("b", {"negative_prompt": None})),
        (column("a", {"negative_prompt": "x\ny"}), column("b", {"negative_prompt": "x\r\ny"})),
        (column("a", {}), column("b", {"flow_shift": 5.0})),
        (column("a", {"motion": ["it walks"]}), column("b", {"motion_prompt": "it walks"})),
        (
            column("a", {"lora": "one/final", "lora_hash": "ab"}),
            column("b", {"lora": "/moved/two.safetensors", "lora_hash": "ab"}),
        ),
        (
            column("a", {"motion_strength": 0.5}, family="DEMO"),
            column("b", {"fp8": True, "flow_shift": 5.0}, family="Wan or LTX"),
        ),
    ],
)
def test_equal_missing_or_inapplicable_settings_get_no_note(compare, first, second):
    assert list_notes(compare(first, second)) == []


def test_what_another_note_says_is_left_out(compare):
    overflow = "generated 1 of the 9 videos in float32 after an overflow in half precision (0.mp4)"
    changes = {"num_frames": 4, "encoding": "h264", "dtype": "float16, float32"}
    other = column("b", changes, frames=4, notes=[overflow], encoding="h264")
    section = compare(column("a", {}), replace(other, float32_retries=1))
    assert list_differences(section) == []
    for topic in ("overflow", "lengths", "encodings"):
        assert sum(topic in note for note in section.notes) == 1


def test_options_of_one_family_are_compared_within_that_family(compare):
    section = compare(
        column("demo", {}, family="DEMO"),
        column("a", {"flow_shift": 5.0, "fp8": True}, family="Wan or LTX", fingerprint="wan"),
        column("b", {}, family="Wan or LTX", fingerprint="wan"),
    )
    assert list_differences(section) == [
        {"a": "flow shift 5; fp8 on", "b": "flow shift default; fp8 off"}
    ]


def test_settings_that_divide_the_columns_alike_share_a_note(compare):
    fast = {"num_inference_steps": 4, "guidance_scale": 1}
    section = compare(column("a", {}), column("b", fast), column("c", fast | {"dtype": "float32"}))
    assert list_differences(section) == [
        {"a": "steps 50; guidance 9", "b and c": "steps 4; guidance 1"},
        {"a and b": "dtype float16", "c": "dtype float32"},
    ]


def test_long_prompts_are_shortened_but_stay_distinct(compare):
    columns = (column(end, {"negative_prompt": "blurry, " * 200 + end}) for end in "ab")
    (note,) = list_notes(compare(*columns))
    assert len(note) < 400
    assert len({*re.findall(r"“.*?” \(hash \w+\)", note)}) == 2


def test_note_has_no_absolute_path_or_credential(compare):
    sources = (
        "/home/ada/run/final",
        "C:\\Users\\ada\\run\\final",
        "https://huggingface.co/ada/hop/resolve/main/final?token=secret/ada",
    )
    columns = [
        with_options(
            column("/home/ada/model", {"lora": source, "lora_hash": f"{number}" * 16}), lora=source
        )
        for number, source in enumerate(sources, 1)
    ]
    for number, item in enumerate(columns):
        columns[number] = replace(item, videos=[{**item.videos[0], "sha256": str(number)}])
    section = compare(*columns)
    headers = [item.subject for item in section.columns]
    assert len({*headers}) == 3
    assert not re.search("home|Users|secret", " ".join([*headers, *section.notes]))
    (differences,) = list_differences(section)
    assert differences["model (column 2)"] == "LoRA “run/final” (hash 22222222)"


def test_prompt_stays_text_in_all_formats(compare):
    named = with_options(column("b", {"negative_prompt": HOSTILE}), negative_prompt=HOSTILE)
    sections = [compare(column("a", {}), named)]
    shown = "“a|b 50% <script>alert(1)</script> \\input{x}\\nnext”"
    markdown = MarkdownIt("gfm-like", {"linkify": False}).render(render_report("md", sections))
    for page in (markdown, render_report("html", sections)):
        assert "<script" not in page
        assert shown in unescape(page)
        assert "b, negative_prompt=a|b 50% <script>a...</th>" in unescape(page)
    assert not re.search(r"\\input|50%", render_report("tex", sections))


def test_only_unicode_engines_typeset_a_chinese_prompt(compare):
    sections = [compare(column("a", {}), column("b", {"negative_prompt": "flou, 静态, 字幕"}))]
    expected = r"“flou, \ifdefined\Umathchar{}静态, 字幕\else{[}...]\fi{}”"
    assert expected in render_report("tex", sections)
    sections = [compare(column("a", {}), column("b", {"negative_prompt": "静态" * 60}))]
    assert render_report("tex", sections).count("{[}...]") == 1  # although the text can break


def list_names(section):
    return [item.subject for item in section.columns]


def test_column_names_omit_a_shared_negative_prompt_and_shorten_others(compare):
    shared = {"negative_prompt": NEGATIVE_PROMPT}
    base = with_options(column("base", shared), **shared, height="32")
    short = "base, negative_prompt=Distorted, discon..., height=32"
    assert list_names(compare(base, column("demo", shared))) == ["base, height=32", "demo"]
    assert list_names(compare(base, column("demo", {}))) == [short, "demo"]
    assert list_names(compare(base, column("other tool"))) == [short, "other tool"]
    assert list_names(compare(base)) == [short]


@pytest.mark.parametrize("other", [column("tool"), column("tool", {"negative_prompt": None})])
def test_column_without_a_recorded_prompt_does_not_bring_back_a_shared_one(compare, other):
    shared = {"negative_prompt": "static"}
    base, demo = with_options(column("base", shared), **shared), column("demo", shared)
    assert list_names(compare(base, demo, other)) == ["base", "demo", "tool"]
    named = with_options(replace(other, subject="old"), negative_prompt="ugly")
    assert list_names(compare(base, demo, named)) == ["base", "demo", named.subject]
    assert list_names(compare(base, column("demo", {}), other))[0] == base.subject


@pytest.mark.parametrize(
    ("settings", "has_advice"),
    [
        ({}, False),
        ({"generation": USUAL}, False),
        ({"protocol": "b"}, True),
        ({"protocol": "b", "encoding": f"default and {BENCHMARK_ENCODING}"}, True),
    ],
)
def test_new_folder_is_advised_only_for_a_benchmark_with_an_old_encoding(
    compare, settings, has_advice
):
    current = column("a", {}, protocol="b", encoding=BENCHMARK_ENCODING)
    other = replace(column("b"), settings=settings)
    (note,) = (note for note in compare(current, other).notes if "encodings differ" in note)
    assert ("new --out folder" in note) == has_advice


def test_columns_stay_distinct_after_shortening(compare):
    texts = [NEGATIVE_PROMPT, f"{NEGATIVE_PROMPT}, flat"]
    similar = [
        with_options(column("m", {"negative_prompt": text}), negative_prompt=text) for text in texts
    ]
    names = list_names(compare(*similar))
    assert names[0] != names[1]
    assert all(re.fullmatch(r"m, negative_prompt=Distorted, discon\.\.\. \w{8}", n) for n in names)
    same = {"negative_prompt": "x"}
    first, second = column("m", same, fingerprint="1"), with_options(column("m", same), **same)
    assert len({*list_names(compare(first, second))}) == 2


def test_option_like_text_in_a_negative_prompt_is_part_of_the_prompt(compare):
    shared = {"negative_prompt": "blurry, seed=1, a=1, a=2"}
    base = with_options(column("base", shared), **shared, height="32")
    assert list_names(compare(base, column("demo", shared))) == ["base, height=32", "demo"]


def test_subject_renamed_by_hand_is_shown_as_written(tmp_path):
    results = with_options(column("base", {}), negative_prompt="static", height="32")
    save_results(replace(results, subject="Ours"), tmp_path / "r.json")
    assert list_names(make_sections([tmp_path / "r.json"])[0]) == ["Ours"]


def test_file_name_in_any_note_gets_a_placeholder_for_pdflatex(compare):
    results = column("a", {}, notes=["skipped 实验.mp4"])
    assert r"实验\else{[}...]" in render_report("tex", [compare(results)])


def write_folder(folder: Path, *records):
    """Write a video for each record. A record of None is left out of the manifest."""
    folder.mkdir()
    lines = []
    for number, fields in enumerate(records):
        write_video(np.full((2, 32, 32, 3), number, np.uint8), folder / f"{number}.mp4", 8, "mp4")
        if fields is not None:
            record = {"file": f"{number}.mp4", "prompt": f"prompt {number}", "seed": number}
            lines.append(json.dumps(record | {"model": "m", "settings": USUAL} | fields))
    (folder / "manifest.jsonl").write_text("\n".join(lines), encoding="utf-8")


def score_videos(folder: Path, *records):
    write_folder(folder, *records)
    succeed(folder.parent, "evaluate", "videos", folder.name, "--out", f"{folder.name}.json")
    return read_results(folder.with_suffix(".json"))


def import_vbench(folder: Path, *records):
    write_folder(folder, *records)
    videos = [{"video_path": "videos/prompt 0-0.mp4", "video_results": 1}]
    scores = folder / "scores.json"
    scores.write_text(json.dumps({"motion_smoothness": [1, videos]}), encoding="utf-8")
    succeed(folder, "evaluate", "vbench", "export", ".", "--out", "export")
    succeed(folder, "evaluate", "vbench", "import", scores, "--export", "export", "--out", "r.json")
    return read_results(folder / "r.json")


@pytest.mark.parametrize("score", [score_videos, import_vbench])
def test_own_negative_prompt_of_the_rows_is_the_setting(score, tmp_path, compare):
    own, flag = {"negative_prompt": "static"}, {"settings": USUAL | {"negative_prompt": "static"}}
    in_rows = score(tmp_path / "rows", own, own)
    assert list_notes(compare(in_rows, score(tmp_path / "flag", flag, flag))) == []
    assert list_differences(compare(in_rows, score(tmp_path / "plain", {}, {}))) == [
        {"rows": "negative prompt “static”", "plain": "negative prompt empty"}
    ]
    rows = [{"negative_prompt": "x"}, {"negative_prompt": "y"}]
    unused = score(tmp_path / "unused", *(row | flag for row in rows))
    assert list_notes(compare(score(tmp_path / "several", *rows), unused)) == []


def test_rows_without_their_own_negative_prompt_are_compared(tmp_path, compare):
    own, flag = {"negative_prompt": "ugly"}, {"settings": USUAL | {"negative_prompt": "static"}}
    first = score_videos(tmp_path / "a", own, {})
    second = score_videos(tmp_path / "b", own | flag, flag)
    assert "negative_prompt" not in first.settings["generation"]
    assert second.settings["default_negative_prompt"] == "static"
    (differences,) = list_differences(compare(first, second))
    assert {name: text.split()[-1] for name, text in differences.items()} == {
        "a": "empty",
        "b": "“static”",
    }
    assert "rows" in differences["a"]


def test_size_that_follows_the_input_image_is_the_setting(tmp_path, compare):
    results = score_videos(tmp_path / "image", {"size": [48, 64]})
    assert list_differences(compare(results, score_videos(tmp_path / "text", {}))) == [
        {"image": "height 48; width 64", "text": "height 32; width 32"}
    ]


@pytest.mark.parametrize("option", ["fp8", "vae_tiling"])
def test_option_that_the_memory_planner_chose_for_a_later_video_is_stored(option, compare):
    """A benchmark's command lacks the option, so only the manifest knows of it."""
    records = [{"settings": USUAL}, {"settings": USUAL | {option: "max_memory"}}]
    small_gpu = column("a", apply_video_settings(USUAL, records))
    large_gpu = column("b", apply_video_settings(USUAL, records[:1]))
    label = option.replace("_", " ")
    assert list_differences(compare(small_gpu, large_gpu)) == [
        {"a": f"{label} on", "b": f"{label} off"}
    ]


def test_imported_scores_keep_their_model_family(tmp_path, compare):
    """DEMO lacks VAE tiling, so Wan's use of it is not a difference."""
    tiled = {"settings": USUAL | {"vae_tiling": True}, "sampling_revision": 1}
    wan, demo = import_vbench(tmp_path / "wan", tiled), import_vbench(tmp_path / "demo", {})
    assert [item.settings["family"] for item in (wan, demo)] == ["Wan or LTX", "DEMO"]
    assert list_notes(compare(wan, demo)) == []


def test_motion_of_the_rows_equals_the_option(tmp_path, compare):
    own = {"motion": "it walks"}
    in_rows = score_videos(tmp_path / "rows", own)
    flag = score_videos(tmp_path / "flag", own | {"settings": USUAL | {"motion": ["it walks"]}})
    assert list_notes(compare(in_rows, flag)) == []
    assert list_differences(compare(in_rows, score_videos(tmp_path / "plain", {}))) == [
        {"rows": "motion prompt “it walks”", "plain": "motion prompt none"}
    ]


def test_merged_column_keeps_the_settings_of_both_files(compare):
    partial = replace(column("a", {}), settings={"generation": {"fps": 8}})
    other_metric = [MetricResult("noise", Estimate(1.0, None, 1), {})]
    complete = replace(column("a", {"guidance_scale": 1}), metrics=other_metric)
    section = compare(partial, complete, column("b", {}))
    assert list_differences(section) == [{"a": "guidance 1", "b": "guidance 9"}]


def test_folder_stores_shared_settings_without_paths(tmp_path):
    lora = {"lora": ["/home/ada/a.safetensors", "https://hf.co/o/r/resolve/main/b?token=secret"]}
    first = USUAL | lora | {"lora_hash": "ab cd", "fp8": True}
    second = first | {"lora": ["a.safetensors", "b"], "num_inference_steps": 3, "fp8": False}
    settings = score_videos(tmp_path / "mixed", {"settings": first}, {"settings": second}).settings
    names = ["a.safetensors", "https://hf.co/o/r/resolve/main/b"]
    expected = USUAL | {"lora": names, "lora_hash": "ab cd"}
    del expected["num_inference_steps"]
    assert settings["generation"] == expected
    assert settings["mixed_settings"] == ["num_inference_steps", "fp8"]


@pytest.mark.parametrize("record", [None, {"settings": None}])
def test_folder_with_a_video_of_unknown_origin_stores_no_settings(record, tmp_path):
    results = score_videos(tmp_path / "videos", {}, record)
    assert len(results.videos) == 2
    assert results.settings == {"frames": None, "fps": None, "resolution": None}


@pytest.mark.parametrize(
    "fields",
    [
        *(
            {"size": size}
            for size in ("32x32", 1024, "ab", [32], [32, 32, 3], ["a", "b"], {"w": 1})
        ),
        {"motion": 5, "negative_prompt": ["ugly"], "image": {"url": "x"}, "image_hash": 7},
        {"model_hash": ["ab"], "id": None},
    ],
)
def test_record_fields_of_other_types_are_ignored(fields, tmp_path):
    assert (
        score_videos(tmp_path / "a", fields).settings == score_videos(tmp_path / "b", {}).settings
    )


@pytest.mark.parametrize(
    "unexpected",
    [
        {"guidance_scale": float("nan"), "num_inference_steps": "many", "fp8": "maybe"},
        {"motion": 5, "lora": {"name": "x"}, "lora_hash": ["ab"], "scheduler": {"type": "ddim"}},
        {"negative_prompt": ["ugly"], "fps": "fast", "encoding": {"codec": "h264"}},
        {"dtype": None, "fps": None, "motion": [0.1, 0.5], "lora_strength": ["strong"]},
        {"resolution": 512, "steps": 3, "bypass_guidance_interval": [0, float("inf")]},
    ],
)
def test_settings_of_other_types_are_ignored(unexpected, tmp_path, compare):
    record = {"settings": {"num_inference_steps": [], "height": 32} | unexpected}
    results = score_videos(tmp_path / "tool", record)
    assert results.settings["generation"] == {"height": 32}
    assert "encoding" not in results.settings
    assert list_notes(compare(results, score_videos(tmp_path / "ours", {}))) == []


def test_prompt_and_seed_of_other_types_are_ignored(tmp_path):
    results = score_videos(tmp_path / "tool", {"prompt": {"text": "a dog"}, "seed": [1, 2]})
    assert "seed" not in results.videos[0]
    succeed(tmp_path, "evaluate", "report", "tool.json", "--out", "report")


@pytest.mark.parametrize(
    ("recorded", "fps"),
    [(12, 12), ("24", 24), ("25/2", 12.5), (None, 8), (0, 8), ("0/0", 8), ([30, 1], 8), (True, 8)],
)
def test_frame_folder_gets_the_default_rate_unless_its_record_has_one(recorded, fps, tmp_path):
    write_video(np.zeros((2, 32, 32, 3), np.uint8), tmp_path / "clip", 8, "png")
    record = {"file": "clip", "fps": recorded, "resolution": "32p"}
    (tmp_path / "manifest.jsonl").write_text(json.dumps(record), encoding="utf-8")
    succeed(tmp_path, "evaluate", "videos", ".", "--out", "r.json")
    assert read_results(tmp_path / "r.json").videos[0]["fps"] == fps


@pytest.mark.extended
def test_benchmark_compares_the_negative_prompts_that_the_videos_used(tmp_path):
    pipeline = make_tiny_pipeline()
    for name, text in (("base", ""), ("demo", "static")):
        pipeline.register_to_config(negative_prompt=text)
        pipeline.save_pretrained(tmp_path / name)

    def report(name, *negatives):
        rows = "".join(f"a dog runs {n},{text}\n" for n, text in enumerate(negatives))
        (tmp_path / "p.csv").write_text(f"prompt,negative_prompt\n{rows}", encoding="utf-8")
        config = f"name: {name}\nversion: 1\nprompts: p.csv\nnum_frames: 2\n"
        (tmp_path / "b.yaml").write_text(config, encoding="utf-8")
        outputs = (succeed(tmp_path, "evaluate", "b.yaml", "--model", m) for m in ("base", "demo"))
        return succeed(tmp_path, "evaluate", "report", *(text.split()[-1] for text in outputs))

    assert re.search(r"base: .* empty.*demo: .*“static”", report("some", "ugly", ""))
    assert PREFIX not in report("same", "ugly", "ugly")
    assert PREFIX not in report("several", "ugly", "flat")


@pytest.mark.slow
def test_options_that_only_wan_or_demo_has_are_not_differences(tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "demo")
    save_wan(tmp_path / "wan", experts=1)
    shared = "--frames 5 --height 32 --width 32 --fps 8 --steps 2 --guidance 2 --negative x"
    for model, own in (("demo", "--motion-strength 0.5"), ("wan", "--vae-tiling --flow-shift 4")):
        options = f"{shared} {own} --model {model} --out {model}-videos".split()
        succeed(tmp_path, "generate", "a dog runs", *options)
        succeed(tmp_path, "evaluate", "videos", f"{model}-videos", "--out", f"{model}.json")
    assert read_results(tmp_path / "wan.json").settings["generation"]["vae_tiling"] is True
    assert PREFIX not in succeed(tmp_path, "evaluate", "report", "demo.json", "wan.json")


def test_names_with_commas_are_bracketed(compare):
    steps = {"a, seed 1": 4, "a, seed 2": 4, "b": 8}
    section = compare(*(column(name, {"num_inference_steps": n}) for name, n in steps.items()))
    assert any("For [a, seed 1] and [a, seed 2]: " in note for note in section.notes)


def test_notes_number_the_names_that_pdflatex_cannot_show(compare):
    sections = [compare(column("基线", {}), column("基线加损失", {"negative_prompt": "blur"}))]
    text = render_report("tex", sections)
    (note,) = (line for line in text.splitlines() if "Generation settings differ." in line)
    assert re.findall(r"(\d): \\ifdefined\\Umathchar\{\}(\w+)", note) == [
        ("1", "基线"),
        ("2", "基线加损失"),
    ]
