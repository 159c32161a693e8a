"""`demo-t2v compare` with several training runs."""

import csv
import json
import re
import shlex
import shutil
from pathlib import Path
from statistics import fmean

import pytest

from demo_t2v.evaluation.compared_runs import ComparedRuns
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.run_labels import RunArgument, label_runs, parse_run
from demo_t2v.visualization import comparison
from helpers import in_process
from helpers.program import assert_one_line
from helpers.quick_models import cached_loading, quick_models  # noqa: F401
from helpers.systems import link_or_copy
from helpers.tiny_adapter import adapter_training
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models")
RUNS = {
    "a0": {},
    "a1": {"seed": 1},
    "b0": {"lr": 0.5},
    "b1": {"lr": 0.5, "seed": 1},
    "full": {"lora": None, "lr": 0.01, "num_frames": 2, "num_steps": 1},
}


@pytest.fixture(scope="module")
def trained(tmp_path_factory, flat_folder, quick_models):  # noqa: ARG001, F811
    folder = tmp_path_factory.mktemp("runs")
    for name, keys in RUNS.items():
        keys = {"num_steps": 2, "save_ckp_interval": 1, "lr": 0.2, "num_frames": 3} | keys
        config = adapter_training(flat_folder, folder, **keys)
        (folder / "train.yaml").write_text(config.model_dump_json(exclude_unset=True), "utf-8")
        done = in_process.run(folder, "train", "--config=train.yaml", f"log_dir={name}")
        assert done.returncode == 0, done.stderr
    return folder


@pytest.fixture
def work(tmp_path, trained, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def compare(runs, *options):
    flags = [f"--run={run}" for run in shlex.split(runs)]
    return in_process.run(
        Path.cwd(), "compare", "a car", "--steps=1", "--out=out", *flags, *options
    )


def read_report(done):
    assert done.returncode == 0, done.stderr
    return Path("out/report.md").read_text("utf-8").replace("\\", "")


def read_scores():
    with Path("out/scores.csv").open(encoding="utf-8-sig", newline="") as stream:
        return [*csv.DictReader(stream)]


def edit_json(file, change):
    tree = json.loads(Path(file).read_text("utf-8"))
    change(tree)
    Path(file).write_text(json.dumps(tree), encoding="utf-8")


def set_values(run, **values):
    edit_json(f"{run}/config_history.json", lambda history: history[0]["values"].update(values))


def stop_early(run):
    shutil.rmtree(f"{run}/final")
    shutil.rmtree(f"{run}/checkpoints/00000002")


def describe(runs):
    return " ".join(ComparedRuns.read([*map(parse_run, runs.split())]).describe(has_real=False))


def test_seeds_are_averaged_and_an_added_run_generates_only_its_videos(work, monkeypatch):
    report = read_report(compare("a0 b0"))
    assert [row["column"] for row in read_scores()] == ["a0", "b0"]
    assert "Training differs. For a0: lr 0.2. For b0: lr 0.5." in report
    assert "because each label has one run" in report

    drawn, label = [], r"<b>&_50%\x=1"
    write = comparison.write_comparison_figure
    monkeypatch.setattr(
        comparison, "write_comparison_figure", lambda *a: (drawn.extend(a[1]), write(*a))
    )
    done = compare(f"base=a0 '{label}=b1' base=a1 '{label}=b0'")
    report = read_report(done)
    assert re.findall(r"seed (\d): 1 (\w+)", done.stderr) == [
        *(("0", "reused"), ("1", "generated"), ("1", "generated"), ("0", "reused"))
    ]
    assert [(c.label, c.files[0].parent.name[:2]) for c in drawn] == [("base", "a0"), (label, "b1")]
    rows = read_scores()
    assert [(row["label"], row["run"], row["training seed"]) for row in rows] == [
        *(("base", "a0", "0"), ("base", "a1", "1"), (label, "b1", "1"), (label, "b0", "0"))
    ]
    values = [float(row["temporal flickering"]) for row in rows]
    assert len(set(values)) == 4
    assert f"| base | 2 | {fmean(values[:2]):.4g} (" in report
    assert f"minus base | {fmean(values[2:]) - fmean(values[:2]):.4g} (" in report
    assert "paired t-test" in report
    assert "Generation settings differ" not in report  # one run's LoRA does not stand for a label
    page, tex = (Path("out", name).read_text("utf-8") for name in ("report.html", "report.tex"))
    assert "<b>" not in page
    assert r"&lt;b&gt;&amp;_50%\x=1" in page
    assert r"\textless{}b\textgreater{}\&\_50\%\textbackslash{}x=1" in tex
    assert str(work) not in page + tex + report


@pytest.mark.slow
def test_each_run_has_its_own_kind_of_weights_and_size(work, flat_folder):
    stop_early("a0")
    report = read_report(compare("a0 full"))
    lora, full = (next(iter(read_manifest(f).values())) for f in sorted(work.glob("out/*-*/")))
    assert Path(lora["settings"]["lora"]) == Path("a0/checkpoints/00000001")
    assert (lora["settings"]["num_frames"], full["settings"]["num_frames"]) == (3, 2)
    assert (full["settings"].get("lora"), Path(full["model"])) == (None, Path("full/final"))
    assert "a0 is unfinished, and is compared at step 1 of 2." in report
    assert re.search(r"For a0: .*num_frames 3.*lora.rank 2.* For full: .*num_frames 2", report)
    link_or_copy(work / "model", flat_folder)
    assert_one_line(compare("a0 full", "--model", "model"), 2, "full trained a full model")


@pytest.mark.slow
def test_varied_option_splits_each_label(work):  # noqa: ARG001
    report = read_report(compare("x=a0 x=a1", "--vary", "lora_strength=1,0.5"))
    assert re.findall(r"\| (x, \S+) \| 2 \|", report) == [f"x, lora-strength={n}" for n in (1, 0.5)]


def change_base(run):
    for file in Path(run).glob("checkpoints/*/state.json"):
        edit_json(file, lambda state: state["sources"]["base"].update(fingerprint="0123456789"))


def add_phase(run):
    def append(history):
        history.append({**history[0], "step": 1, "values": history[0]["values"] | {"lr": 0.1}})

    edit_json(f"{run}/config_history.json", append)


def change_clips(run):
    for name, digest in (("a0", "1"), (run, "2")):
        set_values(name, **{"train_dataset.folder": "/home/me/clips"})
        datasets = {"train_dataset": ["captions", digest]}
        edit_json(f"{name}/config_history.json", lambda h: h[0].update(datasets=datasets))  # noqa: B023


@pytest.mark.parametrize(
    ("runs", "change", "message"),
    [
        ("x=a0 x=b1", None, r"a0 has lr 0.2, and b1 has lr 0.5\. Give them different labels"),
        ("x=a0 x=a1", stop_early, "a0 has 2 steps, and a1 has 1 step. Finish training a1"),
        ("x=a0 x=a1", change_base, r"a1 has base \S+ \(hash 01234567\)\."),
        ("x=a0 x=a1", add_phase, "a1 has lr 0.2, then 0.1 from step 1"),
        ("x=a0 x=a1", change_clips, r"train_dataset clips \(hash (\w+)\), .* \(hash (?!\1)"),
        ("x=a0 x=a1", lambda run: set_values(run, num_steps=9), "a1 has num_steps 9"),
        ("x=a0 x=a1", lambda run: set_values(run, new_weight=1), "a1 has new_weight 1"),
        ("x=a0 x=a1", lambda run: set_values(run, seed=0), "both have seed 0"),
        ("x=a0 x=a1", lambda run: Path(run, "config_history.json").unlink(), "a1 has no record"),
        ("x=a0 y=a1/../a0/final", None, "passed more than once"),
        ("a0 a1/checkpoints/00000001", None, "latest weights"),
        ("a0 a1", shutil.rmtree, "a1 holds no checkpoint"),
        ("a0 x=missing", None, "The folder missing does not exist"),
        ("a0 =a1", None, "Expected --run FOLDER or --run LABEL=FOLDER"),
        ("a0 x=", None, "Expected --run FOLDER or --run LABEL=FOLDER"),
    ],
)
def test_bad_runs_are_refused_before_generation(work, runs, change, message):
    if change:
        change("a1")
    done = compare(runs)
    assert done.returncode == 2
    assert re.search(message, done.stderr.splitlines()[-1]), done.stderr
    assert not (work / "out").exists()


def test_settings_without_effect_may_differ_between_seeds(work):  # noqa: ARG001
    """a0 was trained before the code had `noise_strength` and another loss."""
    edit_json("a0/config_history.json", lambda history: history[0]["values"].pop("noise_strength"))
    set_values("a0", latents="a0/latents")
    set_values("a1", latents="a1/latents", new_weight=0.0)
    assert "For x: a0 (seed 0), a1 (seed 1)." in describe("x=a0 x=a1")
    assert "all runs have the same training settings" in describe("a0 a1")


def test_run_from_before_a_loss_existed_did_not_use_its_default_weight(work):  # noqa: ARG001
    set_values("a1", video_motion_weight=0.1)
    edit_json("a0/config_history.json", lambda h: h[0]["values"].pop("video_motion_weight"))
    assert "For a0: video_motion_weight 0. For a1: video_motion_weight 0.1." in describe("a0 a1")


def test_checkpoint_of_the_last_step_stands_for_its_run(work):  # noqa: ARG001
    assert describe("a0 b0/checkpoints/00000002") == describe("a0 b0")


def test_labels_may_differ_in_their_base_steps_and_data(work):  # noqa: ARG001
    for change in (change_base, stop_early, change_clips):
        change("a1")
    notes = describe("a0 a1")
    assert re.search(r"For a1: 1 step; base \S+ \(hash 01234567\); train_dataset clips", notes)
    assert "now in the dataset of a0, which favors" in notes
    assert "/home" not in notes


def test_existing_path_with_an_equal_sign_is_a_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("lr=1", "1", "run"):
        Path(name).mkdir()
    assert parse_run("lr=1") == RunArgument(None, Path("lr=1"))
    assert parse_run("ours=lr=1") == RunArgument("ours", Path("lr=1"))
    assert parse_run("lr=2=run") == RunArgument("lr=2", Path("run"))


def test_untyped_labels_are_short_and_never_shared():
    typed = [(None, "x/run/final"), (None, "y/run"), (None, "y/b"), (None, "y/c"), ("c", "d")]
    runs = [RunArgument(label, Path(path)) for label, path in typed]
    assert label_runs(runs) == ["x/run", "y/run", "b", "y/c", "c"]


@pytest.mark.usefixtures("work")
@pytest.mark.parametrize("is_edited", [extended(False), True])
def test_extended_full_run_reuses_its_former_final_column(is_edited):
    if is_edited:  # the export is now another model than its checkpoint
        edit_json("full/final/vae/config.json", lambda config: config.update(scaling_factor=0.5))
    assert compare("full").returncode == 0
    done = in_process.run(Path.cwd(), "train", "--config=train.yaml", "log_dir=full", "--steps=2")
    assert done.returncode == 0, done.stderr
    done = compare("full")
    assert f"\nstep 1: 1 {'generated' if is_edited else 'reused'}" in done.stderr
    assert "final (step 2): 1 generated" in done.stderr
    assert "generated" not in compare("full").stderr
