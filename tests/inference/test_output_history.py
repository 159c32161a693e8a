"""A command's videos do not depend on the commands that used its output folder before."""

import json
import tempfile
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from fsspec.implementations.local import LocalFileSystem

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.inference.routing import prepare_workload
from helpers.output_model import Command, StubbedCli, check_steps, make_steps, read_video
from helpers.program import assert_one_line

EXTENDED = [pytest.mark.slow, pytest.mark.extended]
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
    "seeds", [range(4), pytest.param(range(4, 150), marks=EXTENDED)], ids=["few", "many"]
)
def test_random_commands_give_the_videos_of_an_empty_folder(cli, seeds):
    for seed in seeds:
        check_steps(cli, make_steps(seed))


@pytest.mark.parametrize("name", SEQUENCES)
def test_an_earlier_command_does_not_change_a_video(cli, name):
    assert cli.generate_fresh(SEQUENCES[name][-1])
    check_steps(cli, SEQUENCES[name])


def test_a_prompt_keeps_the_model_of_an_existing_video(cli, folder):
    cli.run(folder, generate("a frog", model="tiny"))
    _, (video,) = cli.run(folder, generate("a frog", seed=1))
    assert read_video(video)["model"] == "tiny"


def test_a_batch_keeps_a_typed_video_that_has_its_own_seed(cli, folder):
    _, (typed, _) = cli.run(folder, generate(SEEDED_ROWS, model="tiny"))
    done, (kept, new) = cli.run(folder, generate(SEEDED_ROWS, seed=1))
    assert kept == typed
    assert folder / done.stdout.strip() == new


def test_a_batch_stays_finished_next_to_a_variant(cli, folder):
    _, videos = cli.run(folder, generate(DEER, out="outputs"))
    assert cli.run(folder, generate(DEER, model="tiny"))[1] != videos
    assert cli.run(folder, generate(DEER, out="outputs"))[1] == videos


@pytest.mark.parametrize("options", [{}, {"out": "outputs"}])
def test_a_finished_video_keeps_the_substitute_of_an_older_version(cli, folder, options):
    cli.run(folder, generate(DEER, **options))
    manifest = folder / "outputs" / MANIFEST
    record = json.loads(manifest.read_text()) | {"substitute": "a cow walks"}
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
