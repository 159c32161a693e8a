"""Repeating a recipe trains what has changed, and keeps the earlier models."""

import json
import re
import shutil
import signal
from pathlib import Path

import pytest
import yaml

from helpers import in_process
from helpers.run_files import on_rename, read_files
from helpers.short_runs import UNET
from helpers.stages import assert_same_weights
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models")

WEIGHTS = "unet/diffusion_pytorch_model.safetensors"
RECIPE = {
    "out": "out",
    "stages": [{"name": name, "description": name, "minutes": 1} for name in ("one", "two")],
    "models": {"final": {"stage": "two"}},
}


def train(folder, words="", code=0):
    done = in_process.run(folder, "train", "--recipe", "recipe.yaml", *words.split())
    assert done.returncode == code, done.stderr
    return done.stderr


def write_recipe(folder, base, **keys):
    (folder / "recipe.yaml").write_text(yaml.safe_dump(RECIPE | keys), "utf-8")
    for name, source in (("one", str(base)), ("two", "out/one/final")):
        stage = UNET | {"base": source, "log_dir": f"out/{name}", "log_interval": 1}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(stage), "utf-8")


def stop_at_step(folder, step, words):
    """Press Ctrl-C so that the second stage stops after `step`."""
    with pytest.MonkeyPatch.context() as patch:
        checkpoint = f"two/checkpoints/{step - 1:08d}"
        on_rename(patch, checkpoint, after=lambda _: signal.raise_signal(signal.SIGINT))
        train(folder, f"two.save_ckp_interval=1 {words}", code=130)


def read_models(folder):
    return {file.relative_to(folder): file.read_bytes() for file in folder.rglob(WEIGHTS)}


def read_rates(stage):
    return [json.loads(line)["lr"] for line in (stage / "metrics.jsonl").read_bytes().splitlines()]


@pytest.fixture(scope="module")
def finished(tmp_path_factory, flat_folder):
    folder = tmp_path_factory.mktemp("recipe")
    write_recipe(folder, flat_folder, overrides=["tensorboard=off", "lr_schedule=constant"])
    train(folder, "two.lr=0.5e-2")
    return folder


@pytest.fixture
def out(finished, tmp_path) -> Path:
    shutil.copytree(finished, tmp_path, dirs_exist_ok=True)
    return tmp_path / "out"


def test_finished_recipe_refuses_other_settings_and_its_advice_works(out, tmp_path):
    before = read_models(out)
    assert "two.lr=0.005" in train(tmp_path)
    assert "`two.num_steps=2`" in train(tmp_path, "two.lr=0.002", code=2)
    assert read_models(out) == before
    train(tmp_path, "two.lr=0.002 two.num_steps=2")
    train(tmp_path)
    assert read_rates(out / "two") == [0.005, 0.002]
    assert_same_weights(out / "final/unet", out / "two/final/unet")
    assert read_models(out / "final-previous-1") == {Path(WEIGHTS): before[Path("final", WEIGHTS)]}


@pytest.mark.parametrize(
    ("has_final", "options", "choice", "steps"),
    [
        (False, "", "keep", 3),
        extended(True, "", "keep", 3),
        extended(False, "", "continue", 5),
        extended(False, "", "rename", 2),
        extended(False, "--minutes 9", "keep", 3),
    ],
)
def test_advice_works_for_a_stopped_stage_with_fewer_steps(
    out, tmp_path, has_final, options, choice, steps
):
    old = read_models(out)[Path("final", WEIGHTS)]
    if not has_final:
        shutil.rmtree(out / "two")
    stop_at_step(tmp_path, 3, f"{options} two.num_steps=5")
    before = read_files(out)
    message = train(tmp_path, f"{options} two.num_steps=2", code=2).splitlines()[-1]
    assert read_files(out) == before
    assert "stopped at step 3" in message
    assert "log_dir" not in message
    advice = {
        "keep": "two.num_steps=" + re.search(r"value to (\d+)", message)[1],
        "continue": re.search(r"`(two\.\S+)`", message)[1],
        "rename": "two.num_steps=2",
    }
    if choice == "rename":
        (tmp_path / re.search(r"rename (\S+)\.$", message)[1]).rename(tmp_path / "aside")
    train(tmp_path, f"{options} {advice[choice]}")
    assert len(read_rates(out / "two")) == steps
    assert_same_weights(out / "final/unet", out / "two/final/unet")
    models = read_models(out)
    assert models[Path("final", WEIGHTS)] != old
    train(tmp_path)
    assert read_models(out) == models


@pytest.mark.extended
def test_timed_stage_keeps_its_model_if_its_last_checkpoint_is_lost(out, tmp_path):
    stage = yaml.safe_load((tmp_path / "two.yaml").read_bytes()) | {"num_steps": 2, "keep_last": 2}
    (tmp_path / "two.yaml").write_text(yaml.safe_dump(stage), "utf-8")
    train(tmp_path)
    (out / "plan.json").write_text(json.dumps({"two": ["num_steps=2"]}), "utf-8")
    shutil.rmtree(out / "two/checkpoints/00000002")
    assert (out / "two/checkpoints/00000001").is_dir()
    before = read_models(out)
    train(tmp_path)
    assert read_models(out) == before


def test_later_stage_starts_over_after_an_earlier_one_is_extended(out, tmp_path):
    before = read_models(out)
    train(tmp_path, "one.num_steps=2")
    after = read_models(out)
    assert after[Path("two/previous-1/final", WEIGHTS)] == before[Path("two/final", WEIGHTS)]
    assert after[Path("final", WEIGHTS)] != before[Path("final", WEIGHTS)]
    assert {*before.values()} <= {*after.values()}
    assert read_rates(out / "two") == [0.005]
    train(tmp_path)
    assert read_models(out) == after


@pytest.mark.parametrize("name", [f"one/final/{WEIGHTS}", "two/final/model_index.json", "final"])
def test_damaged_model_is_written_again_without_training(out, tmp_path, name):
    before = read_models(out)
    shutil.rmtree(out / name) if name == "final" else (out / name).unlink()
    train(tmp_path)
    assert read_models(out) == before
    assert (out / name).exists()


def test_edited_sampling_defaults_reach_the_assembled_model(out, tmp_path):
    before = read_models(out)
    train(tmp_path, "two.guidance_scale=2.5 two.model.sample_frames=5")
    assert json.loads((out / "final/model_index.json").read_bytes())["guidance_scale"] == 2.5
    assert json.loads((out / "final/unet/config.json").read_bytes())["sample_frames"] == 5
    assert read_models(out) == before


@pytest.mark.extended
@pytest.mark.usefixtures("out")
def test_rejected_override_is_not_remembered(tmp_path):
    train(tmp_path, "two.num_steps=2 two.optimizer=sgd", code=2)
    assert "optimizer" not in train(tmp_path)


@pytest.mark.extended
def test_stage_of_a_time_budget_is_extended_and_stays_finished(tmp_path, flat_folder):
    write_recipe(tmp_path, flat_folder, overrides=["tensorboard=off"], minutes=0.001)
    stage = yaml.safe_load((tmp_path / "two.yaml").read_bytes()) | {"num_steps": 1000}
    (tmp_path / "two.yaml").write_text(yaml.safe_dump(stage), "utf-8")
    train(tmp_path)
    train(tmp_path)
    assert "--minutes" in train(tmp_path, "--minutes 5", code=2)
    train(tmp_path, "two.num_steps=8")
    before = read_models(tmp_path)
    train(tmp_path)
    assert read_models(tmp_path) == before
    assert read_rates(tmp_path / "out/two")
    recipe = yaml.safe_load((tmp_path / "recipe.yaml").read_bytes()) | {"minutes": 5}
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(recipe), "utf-8")
    assert "--minutes" in train(tmp_path, code=2)
