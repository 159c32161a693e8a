"""`demo-t2v compare`."""

import csv
import re
import shlex
import shutil
import subprocess
import sys
from html import escape
from pathlib import Path
from unittest.mock import patch

import pytest

from demo_t2v.data.folder import find_clips, list_dataset_files
from demo_t2v.data.video import read_video
from demo_t2v.evaluation.results import read_results
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference import model_loading
from demo_t2v.inference.outputs import OutputFolder, read_manifest
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.sources import locate
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from demo_t2v.weights.resolve import ModelFiles
from helpers import in_process
from helpers.program import assert_one_line
from helpers.quick_models import cached_loading, quick_models  # noqa: F401
from helpers.systems import link_or_copy
from helpers.tiny_adapter import adapter_training
from helpers.tiny_clip import write_tiny_clip
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models")
COMMON = "--model model --steps 2 --prompts three.csv"


@pytest.fixture
def work(tmp_path, flat_folder):
    link_or_copy(tmp_path / "model", flat_folder)
    (tmp_path / "three.csv").write_text("prompt\na car falls\na fish falls\na pear falls\n")
    return tmp_path


@pytest.fixture
def loads():
    with patch.object(model_loading, "load_runner", wraps=model_loading.load_runner) as load:
        yield load


def run(folder, line):
    done = in_process.run(folder, *shlex.split(line))
    assert done.returncode == 0, done.stderr
    return done


def read_files(folder):
    return {file.name: file.read_bytes() for file in folder.glob("*.mp4")}


def read_scores(folder):
    with (folder / "scores.csv").open(encoding="utf-8-sig", newline="") as stream:
        return [*csv.DictReader(stream)]


def list_columns(folder):
    return [*dict.fromkeys(row["column"] for row in read_scores(folder))]


def test_column_equals_the_separate_commands(work, loads):
    write_tiny_clip(work / "clip")
    run(work, f"compare {COMMON} --vary guidance=1,4 --clip clip")
    assert loads.call_count == 1
    run(work, f"generate {COMMON} --guidance 4 --out alone")
    run(work, "evaluate videos alone --clip clip --out alone.json")
    out = work / "outputs/compare-guidance-three"
    assert read_files(out / "guidance-4") == read_files(work / "alone")
    assert read_files(out / "guidance-1") != read_files(work / "alone")
    column, alone = read_results(out / "guidance-4.json"), read_results(work / "alone.json")
    assert any(name.startswith("CLIPSIM") for name in column.estimates)
    assert (column.estimates, column.videos) == (alone.estimates, alone.videos)
    assert len(list_videos(out)) == 6  # without the side-by-side video


def test_repeated_comparison_writes_the_same_files(work):
    def compare():
        run(work, "compare 'a car falls' --model model --steps 1 --vary guidance=1,2 --out out")
        return {file.name: file.read_bytes() for file in (work / "out").iterdir() if file.is_file()}

    first = compare()
    assert "report.html" in first
    assert compare() == first


def test_added_value_generates_only_its_column(work, loads):
    run(work, f"compare {COMMON} --vary guidance_scale=1,2 --out out")
    next((work / "out/guidance-2").glob("*.mp4")).unlink()
    done = run(work, f"compare {COMMON} --vary guidance_scale=1,2.0,3 --out out")
    for line in ("=1: 3 reused", "=2: 1 generated", "=3: 3 generated"):
        assert line in done.stderr
    loads.reset_mock()
    run(work, f"compare {COMMON} --vary guidance_scale=3,1 --out out")
    assert not loads.called
    assert list_columns(work / "out") == ["guidance=3", "guidance=1"]
    assert not (work / "out/.changed").exists()


def test_columns_are_tested_against_the_first_if_there_are_enough_prompts(work):
    (work / "three.csv").write_text("prompt\n" + "".join(f"car {n}\n" for n in range(9)))
    run(work, f"compare {COMMON} --vary seed=2,1,3 --frames 2 --batch-size 9 --out out")
    pairs = re.findall(r"seed=(\d) minus seed=(\d)", (work / "out/report.md").read_text("utf-8"))
    assert set(pairs) == {("1", "2"), ("3", "2")}


@pytest.mark.extended
def test_only_the_current_prompts_and_settings_are_scored(work):
    run(work, f"compare {COMMON} --vary guidance_scale=1,2 --out out")
    (work / "three.csv").write_text("prompt\na car falls\na hat falls\n")
    run(work, f"compare {COMMON} --vary guidance_scale=1,2 --steps 1 --out out")
    assert [row["prompt"] for row in read_scores(work / "out")] == [
        "a car falls",
        "a hat falls",
    ] * 2
    assert sorted(read_files(work / "out/guidance-1")) == [
        "1-a-car-falls-0.mp4",
        "2-a-hat-falls-0.mp4",
    ]
    assert len(read_files(work / "out/guidance-1/.changed/1")) == 3


def test_varied_paths_may_start_in_the_home_folder(work, monkeypatch):
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(work))
    link_or_copy(work / "other", work / "model")
    run(work, "compare 'a car' --steps 1 --vary model=~/model,~/other --out out")
    assert len(list_videos(work / "out")) == 2


def test_random_seed_is_shared(work):
    run(work, "compare 'a car' --model model --vary steps=1,2 --seed -1 --out out")
    seeds = [
        record["seed"] for f in work.glob("out/*-[12]") for record in read_manifest(f).values()
    ]
    assert seeds == [seeds[0]] * 2


def test_one_model_is_chosen_for_all_columns(tmp_path):
    """Only `sprites` knows a cactus."""
    sizes = "--steps 1 --frames 2 --height 32 --width 32"
    run(tmp_path, f"compare 'a cactus' --vary 'motion_prompt=it jumps,it grows' {sizes} --out out")
    assert [video.record["model"] for video in list_videos(tmp_path / "out")] == ["sprites"] * 2


@pytest.mark.parametrize(
    "lora", [extended({"rank": 2}), pytest.param(None, marks=pytest.mark.slow)]
)
def test_run_gives_its_base_checkpoints_and_final_weights(work, loads, lora):
    keys = {"num_steps": 3, "save_ckp_interval": 1, "lr": 0.3 if lora else 0.01}
    config = adapter_training(work / "model", work, lora=lora, num_frames=3, **keys)
    for _ in train(make_task(config), config):
        pass
    model = "--model model" if lora else ""
    run(work, "compare 'a car' --steps 1 --run run --out out")
    assert list_columns(work / "out") == ["base", "step 1", "step 2", "final (step 3)"]
    assert lora is None or loads.call_count == 1
    for name, options in (
        ("base", "--model model"),
        ("step-1", "--model run/checkpoints/00000001"),
        ("final-step-3", f"{model} {'--lora' if lora else '--model'} run/final"),
    ):
        run(work, f"generate 'a car' --steps 1 --frames 3 {options} --out {name}")
        assert read_files(work / "out" / name) == read_files(work / name)
    for name in ("run", "run/final", "run/checkpoints/00000001"):  # no warning about unknown words
        assert ModelFiles(locate(str(work / name))).is_lora == bool(lora)
    assert read_files(work / "base") != read_files(work / "final-step-3")
    refused = in_process.run(work, "compare", "a car", "--run", "run", "--out", "run")
    assert_one_line(refused, 2, "is the run itself")
    vary = f"--vary={'lora' if lora else 'model'}=a,b"
    assert_one_line(in_process.run(work, "compare", "a car", "--run=run", vary), 2, "varied twice")
    vary = "--vary=seed=1,2,3,4,5,6,7,8,9"
    assert_one_line(in_process.run(work, "compare", "a car", "--run=run", vary), 2, "36 comb")
    if lora:
        done = run(work, "compare 'a car' --steps 1 --run run --vary lora_strength=0,1 --out out")
        assert done.stderr.count(": 1 reused") == 4
        assert list_columns(work / "out") == [
            "base",
            *(f"{step}, lora-strength=1" for step in ("step 1", "step 2", "final (step 3)")),
        ]
        assert read_files(work / "out/step-1_lora-strength-1") == read_files(work / "step-1")
        shutil.copytree(work / "run/final", work / "fast")
        run(work, "compare 'a car' --steps 1 --run run --lora fast --model model --out out")
        used = [
            read_manifest(work / "out" / name)["1-a-car-0.mp4"]["settings"]["lora"]
            for name in ("base", "final-step-3")
        ]
        assert used == ["fast", ["fast", str(Path("run/final"))]]
        (work / "fast.yaml").write_text("lora: fast\nmodel: model")
        done = run(work, "compare 'a car' --steps 1 --run run --config fast.yaml --out out")
        assert done.stderr.count("1 reused") == 4


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "Pass --vary"),
        ("--vary seed=1,2 --vary inference_seed=3,4", "varied twice"),
        ("--vary resolution=32,48 --vary width=32,48", "varied twice"),
        ("--vary motion=a,b --vary motion_prompt=c,d", "varied twice"),
        ("--vary preset=fast,best --vary scheduler=ddim,euler", "one sets the other"),
        ("--vary preset=fast,best", "one sets the other"),
        ("--vary seed=1,2,3 --vary fps=1,2,3,4,5,6,7,8,9,10,11", "33 combinations"),
        ("--vary seed=1,2 --vary fps=4,8 --repeat 100000", "4 columns of 300,000 videos"),
        ("--vary seed=1,2 --vary lora_strength=0.5,1", "give the same videos"),
        ("--vary negative=none,default --guidance 2", "give the same videos"),
        ("--run model", "holds no checkpoint"),
        ("--run missing", "holds no checkpoint"),
        ("--vary seed", "Expected an option and its values"),
        ("--vary guidence_scale=1,2", "Did you mean guidance_scale?"),
        ("--vary prompt=a,b", "All columns have the same prompts"),
        ("--vary batch_size=1,2", "does not change a video"),
        ("--vary seed=1", "at least two values"),
        (f"--vary seed={','.join(map(str, range(33)))}", "at most 32 values"),
        ("--vary guidance_scale=2,2.0", "twice"),
        ("--vary guidance_scale=2,high", "high"),
        ("--vary 'negative=\"a,b'", "Cannot split"),
        ("--vary steps=1,2", "both set and varied"),
        ("--vary height=32,33", "33"),
        ("--vary flow_shift=1,2", "does not support"),
        ("--vary lora=none,missing.safetensors", "missing.safetensors"),
        ("--vary lora_strength=0.5,1", "give the same videos"),
        ("--vary frames=4,1", "at least 2 frames"),
        ("--vary seed=1,2 --real missing", "missing"),
        ("--vary seed=1,2 --real empty.mp4", "empty.mp4"),
        ("--vary seed=1,2 --real model --out model", "would count as real videos"),
        ("--vary seed=1,2 --real .", "would count as real videos"),
        ("--vary seed=1,2 --out video.mp4", "needs a local output folder"),
    ],
)
def test_bad_input_is_refused_before_generation(work, options, message):
    (work / "empty.mp4").touch()
    done = in_process.run(work, "compare", *shlex.split(f"{COMMON} {options}"))
    assert done.returncode == 2, done.stderr
    assert message in done.stderr.splitlines()[-1]
    assert not (work / "outputs").exists()


def test_steps_that_the_scheduler_refuses_stop_all_columns(work):
    done = in_process.run(
        work, "compare", "a car", "--model", "model", "--vary", "steps=1,1000", "--scheduler", "lcm"
    )
    assert_one_line(done, 2, "steps=1000")
    assert not (work / "outputs").exists()


def test_paths_can_contain_commas_and_equal_signs(work, tiny_folder):
    link_or_copy(work / "lr=1,b", tiny_folder)
    run(work, "compare 'a car' --steps 1 --vary 'model=model,\"lr=1,b\"' --out out")
    assert list_columns(work / "out") == ["model=model", "model=lr=1,b"]


@pytest.mark.parametrize(("values", "length"), [extended("fps=4,8", 8), ("resolution=32,32x48", 4)])
def test_other_sizes_and_durations_play_but_are_not_tested(work, values, length):
    done = run(work, f"compare {COMMON} --vary {values} --out out")
    assert len(read_video(work / "out/side-by-side.mp4")[0]) == length
    page = (work / "out/report.html").read_text("utf-8")
    assert page.count("<canvas") == 6
    assert "is not tested against" in page
    assert "is not tested against" in done.stdout
    assert "Add --resolution" in page
    assert "--fps" not in done.stdout  # a varied option cannot be set
    done = run(work, f"compare {COMMON} --vary {values} --out out --resolution 32")
    assert "is not tested against" not in done.stdout


def test_other_lengths_play_side_by_side(work):
    run(work, f"compare {COMMON} --vary frames=4,6 --out out")
    assert len(read_video(work / "out/side-by-side.mp4")[0]) == 6
    assert "Video lengths differ" in (work / "out/report.html").read_text("utf-8")


@pytest.mark.extended
def test_columns_keep_the_same_seeds_after_rows_move(work):
    def list_seeds(values):
        done = run(work, f"compare {COMMON} --vary guidance={values} --out out")
        return {(row["prompt"], row["seed"]) for row in read_scores(work / "out")}, done.stderr

    before, _ = list_seeds("1,2")
    (work / "three.csv").write_text("prompt\na car falls\na pear falls\n")
    seeds, messages = list_seeds("1,2")
    assert seeds < before
    assert "generated" not in messages
    added, messages = list_seeds("1,2,3")
    assert added == seeds
    assert re.findall(r"(\d) generated", messages) == ["2"]
    again, messages = list_seeds("1,2,3")
    assert again == seeds
    assert "generated" not in messages


@pytest.mark.slow
@pytest.mark.parametrize("video_format", ["mp4", "png"])
def test_videos_are_reused_under_a_new_column_name(work, video_format):
    line = f"compare 'a car' --model model --frames 2 --format {video_format} --out out"
    run(work, f"{line} --steps 1 --vary seed=1,2")
    done = run(work, f"{line} --vary seed=1,2 --vary steps=1,2")
    assert re.findall(r"(.*): 1 generated", done.stderr) == ["seed=1, steps=2", "seed=2, steps=2"]
    assert read_manifest(work / "out/seed-1_steps-1") == read_manifest(work / "out/seed-1")
    assert len(read_scores(work / "out")) == 4


@pytest.mark.slow
def test_weights_that_change_before_their_turn_stop_the_comparison(work):
    shutil.copytree(work / "model", work / "other")
    write = OutputFolder.write

    def write_and_change_model(folder, *arguments):
        with (work / "other/model_index.json").open("a") as index:
            index.write(" ")
        return write(folder, *arguments)

    line = "compare 'a car' --steps 1 --frames 2 --vary model=model,other --out out"
    with patch.object(OutputFolder, "write", write_and_change_model):
        done = in_process.run(work, *shlex.split(line))
    assert done.returncode == 1
    assert "The weights of model=other have changed" in done.stderr
    assert [file.parent.name for file in work.glob("out/*/*.mp4")] == ["model-model"]
    assert "model=model: 1 reused" in run(work, line).stderr


@pytest.mark.slow
def test_lora_that_changes_before_its_turn_stops_the_comparison(work):
    pipeline = DemoPipeline.from_pretrained(work / "model")
    add_lora(pipeline.unet, pipeline.motion_encoder, "all", rank=2)

    def save_lora(value):
        for name, weight in pipeline.unet.named_parameters():
            if "lora_B" in name:
                weight.data.fill_(value)
        pipeline.save_lora_weights(work / "lora")

    def write_and_change_lora(folder, *arguments):
        save_lora(0.02)
        return write(folder, *arguments)

    save_lora(0.01)
    write = OutputFolder.write
    line = "compare 'a car' --model model --steps 1 --frames 2 --vary lora=default,lora --out out"
    with patch.object(OutputFolder, "write", write_and_change_lora):
        done = in_process.run(work, *shlex.split(line))
    assert done.returncode == 1
    assert "The weights of lora=lora have changed" in done.stderr
    assert len([*work.glob("out/*/*.mp4")]) == 1
    assert run(work, line).stderr.count(": 1 reused") == 1


@pytest.mark.slow
def test_folder_is_locked_until_its_holder_is_killed(work):
    code = (
        "import pathlib; from demo_t2v.core.folder_lock import lock_folder\n"
        "with lock_folder(pathlib.Path('out'), ''): print(flush=True); input()"
    )
    line = "compare 'a car' --model model --steps 1 --frames 2 --vary seed=1,2 --out out"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], cwd=work, **pipes) as holder:
        assert holder.stdout.readline()
        refused = in_process.run(work, *shlex.split(line))
        holder.kill()
    assert_one_line(refused, 2, "Another command is using out")
    write, is_locked = OutputFolder.write, []

    def write_and_look(folder, *arguments):
        is_locked.append((work / "out/.lock").exists())
        return write(folder, *arguments)

    with patch.object(OutputFolder, "write", write_and_look):
        run(work, line)
    assert is_locked == [True, True]
    assert not (work / "out/.lock").exists()


def test_interrupted_overwrite_resumes_across_columns(work):
    line = "compare 'a car' --model model --steps 1 --frames 2 --vary seed=1,2,3 --out out"
    run(work, line)
    write = OutputFolder.write

    def write_or_stop(folder, *arguments):
        if folder.path.name == "seed-2":
            raise KeyboardInterrupt
        return write(folder, *arguments)

    with patch.object(OutputFolder, "write", write_or_stop):
        assert in_process.run(work, *shlex.split(line), "--overwrite").returncode != 0
    assert [file.parent.name for file in work.glob("out/seed-*/*.mp4")] == ["seed-1"]
    for expected in (["2", "3"], ["1", "2", "3"]):
        done = run(work, f"{line} --overwrite")
        assert re.findall(r"seed=(\d): 1 generated", done.stderr) == expected


def test_terminal_table_breaks_no_word(work, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    done = run(work, "compare 'a car' --model model --steps 1 --vary scheduler=ddim,euler")
    assert "scheduler=euler " in done.stdout
    assert done.stdout.count("(Lucas-Kanade)") == 3
    assert max(len(line) for line in done.stdout.splitlines() if "│" in line) <= 80


def test_side_by_side_video_is_neither_trained_on_nor_scored(work):
    run(work, "compare 'a car' --model model --steps 1 --vary seed=1,2 --out data/out")
    (work / "data/out/report.html").unlink()  # as after an interruption
    assert len(list_videos(work / "data")) == 2
    shutil.copy(next(work.glob("data/out/seed-1/*.mp4")), work / "data/mine.mp4")
    assert find_clips(list_dataset_files(work / "data")) == [work / "data/mine.mp4"]


def test_prompts_stay_text(work):
    prompts = ["=1+1", "<b>a car</b> & {{ 7 }}"]
    (work / "three.csv").write_text("\n".join(["prompt", *prompts]))
    run(work, f"compare {COMMON} --vary seed=1,2 --out out")
    assert [row["prompt"] for row in read_scores(work / "out")] == ["'=1+1", prompts[1]] * 2
    page = (work / "out/report.html").read_text("utf-8")
    assert all(f"<h3>{escape(prompt)}</h3>" in page for prompt in prompts)
    assert str(work) not in page


def test_moved_folder_is_reused_and_a_foreign_video_is_kept(work, loads):
    run(work, f"compare {COMMON} --vary seed=1,2 --out out")
    shutil.move(work / "out", work / "moved")
    (work / "moved/side-by-side.mp4").write_bytes(b"mine")
    run(work, f"compare {COMMON} --vary seed=1,2 --out moved")
    assert loads.call_count == 1
    assert (work / "moved/report.html").read_text("utf-8").count("<video") == 3
    assert [file.read_bytes() for file in work.glob("moved/.changed/*/*")] == [b"mine"]
