"""A command's videos do not depend on the commands that used its output folder before."""

import json
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from fsspec.implementations.local import LocalFileSystem

from demo_t2v.config import InferenceConfig
from demo_t2v.inference import planning
from demo_t2v.inference.jobs import PromptRow, derive_video_seed, make_jobs, make_row_jobs
from demo_t2v.inference.outputs import MANIFEST, read_manifest
from demo_t2v.inference.routing import prepare_workload
from helpers import in_process
from helpers.folder_writer import FolderWriter
from helpers.output_model import (
    Command,
    StubbedCli,
    check_steps,
    list_videos,
    make_steps,
    read_video,
)
from helpers.program import assert_one_line

DELETE = ("delete all", 0)
DEER = "a deer walks"
SEEDED_ROWS = (("x", DEER, "", "7"), ("y", "a cat", "", ""))
TIMELINE = (("x", "a deer", "it strolls | it leaps", ""),)


def generate(source, **options):
    """Build the command for a prompt, or for the rows of a prompt file."""
    flags = tuple((f"--{name}", str(value)) for name, value in options.items())
    return Command(source, (), flags) if isinstance(source, str) else Command(None, source, flags)


SEQUENCES = {
    "speed": [generate(DEER, out="batch", speed="slow"), generate(DEER, out="batch", format="gif")],
    "timeline": [generate(TIMELINE), DELETE, generate(TIMELINE, frames=32)],
    "lora": [generate(TIMELINE), generate(TIMELINE, lora="../a.safetensors", format="gif")],
    "deleted": [generate("a frog", model="tiny"), DELETE, generate("a frog")],
    "typed": [generate(DEER, model="tiny"), generate(DEER)],
    "typed speed": [generate(DEER, model="tiny", speed="slow"), generate(DEER, speed="slow")],
    "seed column": [generate(SEEDED_ROWS), generate(SEEDED_ROWS, seed=1)],
}


@pytest.fixture(scope="module")
def cli(tmp_path_factory):
    with pytest.MonkeyPatch.context() as monkeypatch:
        yield StubbedCli(tmp_path_factory.mktemp("history"), monkeypatch)


@pytest.fixture
def folder(cli):
    return Path(tempfile.mkdtemp(dir=cli.root))


@pytest.mark.parametrize(
    "seeds",
    [range(4), pytest.param(range(4, 200), marks=pytest.mark.extended)],
    ids=["few", "many"],
)
def test_random_commands_give_the_videos_of_an_empty_folder(cli, seeds):
    for seed in seeds:
        check_steps(cli, make_steps(seed))


@pytest.mark.parametrize("name", SEQUENCES)
def test_an_earlier_command_does_not_change_a_video(cli, name):
    assert cli.generate_fresh(SEQUENCES[name][-1])
    check_steps(cli, SEQUENCES[name])


def test_a_batch_stays_finished_next_to_a_variant(cli, folder):
    _, videos = cli.run(folder, generate(DEER, out="outputs"))
    assert cli.run(folder, generate(DEER, model="tiny"))[1] != videos
    assert cli.run(folder, generate(DEER, out="outputs"))[1] == videos


@pytest.mark.parametrize("options", [{}, {"out": "outputs"}])
def test_a_finished_video_keeps_the_substitute_of_an_older_version(cli, folder, options):
    cli.run(folder, generate(DEER, **options))
    manifest = folder / "outputs" / MANIFEST
    record = json.loads(manifest.read_text()) | {"substitute": "a cow walks"}
    del record["version"]
    manifest.write_text(json.dumps(record) + "\n")
    done, _ = cli.run(folder, generate(DEER, **options))
    assert (done.returncode, done.stdout) == (0, "")


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"speed": "slow"}, "speed"),
        ({"guidance": 2}, "guidance_scale"),
        ({"frames": 8}, "num_frames"),
    ],
)
def test_other_settings_are_refused_by_name_without_overwrite(cli, folder, options, name):
    _, (video,) = cli.run(folder, generate(SEEDED_ROWS[:1], out="batch"))
    before = video.read_bytes()
    changed = generate(SEEDED_ROWS[:1], out="batch", seed=1, **options)
    assert_one_line(cli.run(folder, changed)[0], 2, f"generated with {name} ", "--overwrite")
    assert video.read_bytes() == before
    cli.run(folder, replace(changed, overwrite=True))
    assert [read_video(video)] == cli.generate_fresh(changed)


def test_requests_to_a_remote_folder_do_not_grow_with_its_records(tmp_path):
    def count_requests(records):
        record = {"id": "9", "prompt": "a dog runs", "model": "toys"}
        lines = [json.dumps(record | {"file": f"{n}.mp4"}) for n in range(records)]
        (tmp_path / MANIFEST).write_text("\n".join(lines) + "\n")
        config = InferenceConfig(out=f"file://{tmp_path}")
        # Both `ls` and `exists` call `info`.
        with patch.object(LocalFileSystem, "info", side_effect=LocalFileSystem().info) as info:
            work = prepare_workload(config, make_jobs([("1", "a dog runs")], 1, 0))
        assert work.config.model == "tiny"  # the recorded videos do not exist
        return info.call_count

    assert count_requests(1) == count_requests(20) > 0


def rows(*prompts, seed=""):
    return tuple(("", prompt, "", seed) for prompt in prompts)


def run(cli, folder, command, code=0, **changes):
    """Run a command, and return the names of the new videos."""
    done, _ = cli.run(folder, replace(command, **changes))
    assert done.returncode == code, done.stderr
    return [Path(line).name for line in done.stdout.splitlines()]


def list_inputs(folder, key):
    return sorted(read_video(video)[key] for video in list_videos(folder))


def make_old(folder, **changes):
    """Turn the records of `outputs` into those of 0.28, in which all seeds were derived."""
    records = [*read_manifest(folder / "outputs").values()]
    for record in records:
        del record["version"], record["family"]
        record["settings"] = {k: v for k, v in record["settings"].items() if k != "lora_scaling"}
        base = record.get("row_seed", record["settings"]["seed"])
        record |= {"seed": derive_video_seed(base, record["id"], record["repeat"]), **changes}
    (folder / "outputs" / MANIFEST).write_text("".join(json.dumps(r) + "\n" for r in records))


def test_an_earlier_video_does_not_choose_the_model(cli, folder):
    run(cli, folder, generate("a frog", model="tiny"))
    assert run(cli, folder, generate("a frog")) == ["1-a-frog-0-model-sprites.mp4"]


@pytest.mark.parametrize("source", ["a dog", rows("a dog", seed="5")])
def test_repeats_count_up_from_a_given_seed(cli, folder, source):
    run(cli, folder, generate(source, seed=5, repeat=3))
    assert list_inputs(folder, "seed") == [5, 6, 7]


def test_a_recorded_seed_gives_the_same_video(cli, folder):
    _, (_, liked) = cli.run(folder, generate(rows("a dog", "a cat")))
    seed = read_manifest(liked.parent)[liked.name]["seed"]
    assert seed == derive_video_seed(0, "2", 0)
    assert cli.generate_fresh(generate("a cat", seed=seed)) == [read_video(liked)]


def test_overlapping_seeds_give_no_second_copy(cli, folder):
    run(cli, folder, generate("a dog", seed=0, repeat=2))
    assert run(cli, folder, generate("a dog", seed=1)) == []
    assert run(cli, folder, generate("a dog", seed=1, repeat=2)) == ["1-a-dog-1-seed-2.mp4"]
    assert list_inputs(folder, "seed") == [0, 1, 2]


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("seed", ["", "7"])
def test_moved_rows_keep_their_videos(cli, folder, seed, is_old):
    assert len(run(cli, folder, generate(rows("a dog", "a cat", "a cat", seed=seed)))) == 3
    if is_old:
        make_old(folder)
    moved = generate(rows("a cat", "a horse", "a cat", "a dog", seed=seed))
    assert run(cli, folder, moved) == ["2-a-horse-0.mp4"]
    assert run(cli, folder, moved) == []
    changed = replace(moved, options=(("--steps", "3"),))
    run(cli, folder, changed, code=2)
    run(cli, folder, changed, overwrite=True)
    assert list_inputs(folder, "num_inference_steps") == ["3"] * 4


def test_moved_rows_of_one_prompt_keep_their_own_motions(cli, folder):
    walks, jumps, runs = (("", "a dog", f"it {verb}", "") for verb in ("walks", "jumps", "runs"))
    run(cli, folder, generate((walks, jumps)))
    assert len(run(cli, folder, generate((runs, walks, jumps)))) == 1
    run(cli, folder, generate((runs, walks, jumps), steps=3), overwrite=True)
    assert list_inputs(folder, "num_inference_steps") == ["3"] * 3


@pytest.mark.parametrize("column", ["id", "motion", "seed", "motion with one seed"])
def test_planning_many_rows_of_one_prompt_takes_linear_work(tmp_path, column):
    def make_row(position, value):
        motion = f"it walks {value}" if "motion" in column else ""
        seed = {"seed": value, "motion with one seed": 1}.get(column)
        name = f"row {value}" if column == "id" else str(position)
        return PromptRow((name, "a dog", motion), seed, is_numbered=column != "id")

    def count_calls(count, seed, steps):
        old, new = (
            make_row_jobs([make_row(*pair) for pair in enumerate(values, 1)], config)
            for values, config in (
                (range(count), InferenceConfig()),
                (range(count, -1, -1), InferenceConfig(seed=seed)),
            )
        )
        writer = FolderWriter(tmp_path, "a", {"format": "mp4", "seed": 0})
        request = writer.make_request(old)
        records = {str(n): request.make_record(job) | {"file": str(n)} for n, job in enumerate(old)}
        folder = Mock(list_files=lambda: {*records}, read_records=lambda: records)
        request = writer.with_settings(seed=seed, num_inference_steps=steps).make_request(new)
        with patch.object(planning, "_Match", wraps=planning._Match) as match:
            planning.plan_videos(request, folder, overwrite=True)
        return match.call_count

    for seed, steps in ((0, None), (0, 3), (1, None)):
        assert count_calls(60, seed, steps) <= 3.5 * count_calls(20, seed, steps)


@pytest.mark.parametrize("overwrite", [False, True])
def test_an_edited_prompt_keeps_the_old_video(cli, folder, overwrite):
    for prompt in ("a dog", "a cat"):
        run(cli, folder, generate((("pet", prompt, "", ""),)), overwrite=overwrite)
    assert list_inputs(folder, "typed") == ["a cat", "a dog"]


@pytest.mark.parametrize("stage", ["denoise", "record"])
@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("steps", [1, 2])
def test_an_interrupted_overwrite_resumes(cli, folder, steps, overwrite, stage):
    source = rows("a dog", "a cat", "a horse")
    run(cli, folder, generate(source, steps=1))
    command = generate(source, steps=steps, **{"batch-size": 1})
    run(cli, folder, command, code=130, overwrite=True, stop=(stage, 2))
    is_recorded = (steps, stage) == (1, "record")  # the second video equals its old record
    assert len(run(cli, folder, command, overwrite=overwrite)) == 2 - is_recorded
    assert list_inputs(folder, "num_inference_steps") == [str(steps)] * 3
    assert len(run(cli, folder, command, overwrite=True)) == 3
    assert not [*folder.glob("outputs/.overwrite*")]


def test_overwrite_keeps_other_settings_in_the_default_folder(cli, folder):
    run(cli, folder, generate("a dog", steps=5))
    for _ in range(2):
        assert run(cli, folder, generate("a dog", steps=1), overwrite=True) == [
            "1-a-dog-0-steps-1.mp4"
        ]
    assert list_inputs(folder, "num_inference_steps") == ["1", "5"]


def test_names_say_what_differs(cli, folder):
    run(cli, folder, generate("a dog", lora="../a.safetensors"))
    assert run(cli, folder, generate("a dog")) == ["1-a-dog-0-no-lora.mp4"]
    assert run(cli, folder, generate("a dog", steps=2, fps=4)) == [
        "1-a-dog-0-no-lora-steps-2-fps-4.mp4"
    ]


def test_a_name_keeps_the_sign_of_a_strength(cli, folder):
    command = generate("a dog", lora="../a.safetensors")
    run(cli, folder, command)
    (name,) = run(cli, folder, command, options=(*command.options, ("--lora-strength", "-1")))
    assert "strength-minus-1" in name


def test_an_edited_alpha_is_a_changed_setting(cli, folder):
    shutil.copy(cli.root / "a.safetensors", folder / "adapter_model.safetensors")
    command = generate("a dog", lora="adapter_model.safetensors", out="outputs")
    config = folder / "adapter_config.json"
    config.write_text('{"r": 2, "lora_alpha": 2}')
    run(cli, folder, command)
    config.write_text('{"lora_alpha": 2.0, "r": 2, "revision": null}')
    assert run(cli, folder, command) == []
    config.write_text('{"r": 2, "lora_alpha": 16}')
    run(cli, folder, command, code=2)
    make_old(folder)  # these records do not say which alpha was used
    assert run(cli, folder, command) == []


def test_the_config_of_another_lora_is_not_a_setting(cli, folder):
    shutil.copy(cli.root / "a.safetensors", folder)
    command = generate("a dog", lora="a.safetensors", out="outputs")
    run(cli, folder, command)
    (folder / "adapter_config.json").write_text('{"r": 2, "lora_alpha": 16}')
    assert run(cli, folder, command) == []
    (record,) = read_manifest(folder / "outputs").values()
    settings = record["settings"] | {"lora_scaling": "0123456789abcdef"}  # 0.29 hashed the config
    old_record = record | {"version": 4, "settings": settings}
    (folder / "outputs" / MANIFEST).write_text(json.dumps(old_record) + "\n")
    assert run(cli, folder, command) == []


@pytest.mark.parametrize(
    ("options", "record", "is_outdated"),
    [
        ({}, {}, False),
        ({"frames": 32}, {}, False),
        ({"frames": 24, "window-stride": 8}, {}, False),
        ({"scheduler": "euler"}, {}, False),
        ({"frames": 24}, {}, True),
        ({}, {"model_hash": "e07b161f193fccf6"}, True),
    ],
)
def test_old_videos_stay_finished_but_outdated_ones_get_no_company(
    cli, folder, options, record, is_outdated
):
    run(cli, folder, generate("a dog", **options))
    make_old(folder, **record)
    assert run(cli, folder, generate("a dog", out="outputs", **options)) == []
    more = generate("a dog", out="outputs", repeat=2, **options)
    assert len(run(cli, folder, more, code=2 * is_outdated)) == (not is_outdated)
    assert len(run(cli, folder, generate("a dog", repeat=2, **options))) == 2 * is_outdated


@pytest.mark.parametrize("name", ["dog.mp4", "new/dog.GIF", "file://{}/dog.webm"])
def test_out_names_the_file_of_a_single_video(cli, folder, name):
    file = folder / name.removeprefix("file://{}/")
    command = generate("a dog", out=name.format(folder.as_posix()))
    assert run(cli, folder, command) == [file.name]
    assert read_video(file)["format"] == file.suffix[1:].lower()
    other = replace(command, prompt="a cat")
    run(cli, folder, other, code=2)
    assert read_video(file)["typed"] == "a dog"
    run(cli, folder, other, overwrite=True)
    assert read_video(file)["typed"] == "a cat"
    assert {path for path in folder.rglob("*") if path.is_file()} == {file, folder / "rows.csv"}


@pytest.mark.parametrize(
    "command",
    [
        "generate dog --repeat 2 --out dog.mp4",
        "generate dog --format gif --out dog.mp4",
        "generate dog --out dog.mov",
        "generate dog --out dog.png",
        "generate dog --out dog.webp",
        "grid --content dog --motion runs --out dog.mp4",
    ],
)
def test_a_file_that_cannot_be_written_is_refused(folder, command):
    assert_one_line(in_process.run(folder, *command.split()), 2, "dog.")
    assert not [*folder.iterdir()]


@pytest.mark.parametrize("out", ["dog.mp4", "new.mp4/", "guidance-1.5"])
def test_a_folder_may_look_like_a_file(cli, folder, out):
    (folder / "dog.mp4").mkdir()
    assert len(run(cli, folder, generate("a dog", out=out, repeat=2))) == 2
    assert (folder / out / MANIFEST).is_file()
