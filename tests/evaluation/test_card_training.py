"""A card states the settings that trained its weights."""

import json
import re
import shlex
import shutil

import numpy as np
import pytest
import yaml

from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.card_losses import MotionBranch, drop_ignored_weights
from helpers import in_process
from helpers.program import ROOT, assert_one_line

CAPTION = "grandma dances"
CONFIG = {
    "task": "denoiser",
    "log_dir": "run",
    "train_dataset": {"type": "folder", "folder": "holiday", "caption": CAPTION},
    "num_steps": 1,
    "batch_size": 1,
    "lr": 0.01,
    "resolution": 16,
    "num_frames": 2,
    "text_motion_weight": 0,
    "regularization_weight": 0,
    "preview_prompts": [],
    "tensorboard": None,
}
TRAINED = {
    "run/final-previous-1": [(1, 0.01)],
    "run/previous-1/final": [(1, 0.01), (2, 0.02)],
    "run/final-previous-2": [(1, 0.03)],
    "run/final": [(1, 0.03), (3, 0.04)],
    "run": [(1, 0.03), (3, 0.04)],
}
"""The `num_steps` and `lr` of the commands that trained each output."""


def succeed(folder, command):
    done = in_process.run(folder, *shlex.split(command))
    assert done.returncode == 0, done.stderr
    return done


def write_inputs(folder, base, **keys):
    (folder / "holiday").mkdir()
    write_video(np.full((4, 32, 32, 3), 99, np.uint8), folder / "holiday/a.mp4", 3)
    (folder / "train.yaml").write_text(json.dumps(CONFIG | {"base": str(base)} | keys))


def write_card(folder, words):
    file = succeed(folder, f"card {words} --overwrite").stdout.splitlines()[0]
    return (folder / file).read_text("utf-8")


def read_phases(card):
    """Parse the YAML blocks of the Training section."""
    section = card.partition("## Training")[2]
    return [yaml.safe_load(block) for block in re.findall(r"(?:^    .*\n)+", section, re.MULTILINE)]


def list_rates(card):
    return [(phase["num_steps"], phase["lr"]) for phase in read_phases(card)]


def edit_config(folder, **keys):
    config = yaml.safe_load((folder / "train.yaml").read_bytes())
    (folder / "train.yaml").write_text(json.dumps(config | keys))


def delete_checkpoints(folder):
    for checkpoints in [*folder.glob("run/**/checkpoints")]:
        shutil.rmtree(checkpoints)


@pytest.fixture(scope="module", params=["lora", "full"])
def trained(request, tmp_path_factory, flat_folder):
    """A run that was extended, started over and extended again, each time with another `lr`."""
    folder = tmp_path_factory.mktemp(request.param)
    write_inputs(folder, flat_folder, **{"lora": {"rank": 2}} if request.param == "lora" else {})
    for words in ("", "--steps 2 lr=0.02", "--resume none lr=0.03", "--steps 3 lr=0.04"):
        succeed(folder, f"train --config train.yaml {words}")
    return folder


@pytest.fixture
def folder(trained, tmp_path):
    return shutil.copytree(trained, tmp_path / "copy")


@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_each_output_gets_its_own_settings(folder, has_checkpoints):
    if not has_checkpoints:
        delete_checkpoints(folder)
    for output, expected in TRAINED.items():
        card = write_card(folder, output)
        assert list_rates(card) == expected, output
        assert f"from step {expected[-1][0]} of" in card
        assert "\n# run\n" in card
        assert write_card(folder, output) == card


def test_card_omits_defaults_paths_and_captions(folder, flat_folder):
    card = write_card(folder, "run/final")
    first, second = read_phases(card)
    shown = {*CONFIG} - {"log_dir", "preview_prompts", "tensorboard"}
    assert first.keys() - {"lora"} == shown
    assert first["train_dataset"] == {"type": "folder"}
    assert second == {"num_steps": 3, "lr": 0.04}
    assert "From step 2 on" in card
    for private in (CAPTION, "holiday", flat_folder.parent.name, folder.parent.name):
        assert private not in card


@pytest.mark.parametrize(
    ("keys", "listed"),
    [
        ({}, {"video_motion_weight": 0.5}),
        ({"model": {"motion": False}}, {}),
        ({"stills": True, "video_motion_weight": 0, "text_motion_weight": 0.5}, {}),
    ],
)
def test_card_lists_only_the_loss_weights_that_had_an_effect(keys, listed, tmp_path, flat_folder):
    write_inputs(tmp_path, flat_folder, **{"video_motion_weight": 0.5, **keys})
    succeed(tmp_path, "train --config train.yaml")
    assert read_loss_weights(write_card(tmp_path, "run")) == listed


def read_loss_weights(card):
    (settings,) = read_phases(card)
    return {key: value for key, value in settings.items() if key.endswith("_weight") and value}


def test_card_omits_the_loss_weights_of_a_lora_whose_base_has_no_branch(tmp_path, flat_folder):
    write_inputs(tmp_path, flat_folder, model={"motion": False}, log_dir="base")
    succeed(tmp_path, "train --config train.yaml")
    keys = {"base": "base/final", "log_dir": "run", "lora": {"target": "network"}, "model": {}}
    edit_config(tmp_path, **keys, video_motion_weight=0.5)
    succeed(tmp_path, "train --config train.yaml")
    (tmp_path / "base").rename(tmp_path / "moved")
    assert read_loss_weights(write_card(tmp_path, "run")) == {}
    shutil.move(tmp_path / "run/final", tmp_path / "alone")
    shutil.rmtree(tmp_path / "run")
    edit_config(tmp_path, base="moved/final")
    assert read_loss_weights(write_card(tmp_path, "alone --config train.yaml")) == {}


@pytest.mark.parametrize(
    ("settings", "ignored"),
    [
        ({"lora.rank": 2, "lora.target": "network"}, {"regularization_weight"}),
        ({"lora.rank": 2, "lora.target": "all", "stop_grad_index": 3}, set()),
        ({"stop_grad_index": 3}, {"regularization_weight"}),
        ({"stop_grad_index": 2}, set()),
        ({"distillation.p_real": 0}, {"video_motion_weight"}),
    ],
)
def test_loss_without_a_gradient_is_ignored(settings, ignored):
    values = settings | {"video_motion_weight": 1, "regularization_weight": 1}
    kept = drop_ignored_weights(values, MotionBranch(exists=True, encoder_layers=4))
    assert values.keys() - kept.keys() == ignored


def test_checkpoint_gets_the_settings_up_to_its_step(folder):
    for step, expected in ((1, [(1, 0.03)]), (3, TRAINED["run"])):
        output = f"run/checkpoints/{step:08d}"
        if not (folder / output / LORA_WEIGHTS).exists():  # a full model is converted first
            refused = in_process.run(folder, "card", output)
            assert_one_line(refused, 2, "is a checkpoint")
            convert, card = re.findall("`demo-t2v ([^`]*)`", refused.stderr.replace("\\", "/"))
            succeed(folder, convert)
            output = card.removeprefix("card ")
        assert list_rates(write_card(folder, output)) == expected


def test_config_with_auto_fits_its_extended_run(tmp_path, flat_folder):
    write_inputs(tmp_path, flat_folder, warmup_steps="auto", lora={"rank": 1})
    succeed(tmp_path, "train --config train.yaml")
    edit_config(tmp_path, num_steps=10)
    succeed(tmp_path, "train --config train.yaml")
    card = write_card(tmp_path, "run/final --config train.yaml")
    assert [phase["num_steps"] for phase in read_phases(card)] == [1, 10]


def test_stale_config_is_refused(folder):
    refused = in_process.run(folder, "card", "run/final", "--config", "train.yaml")
    assert_one_line(refused, 2, "`num_steps` is 1 instead of 3", "`lr` is 0.01", "Remove --config")
    assert not (folder / "run/final/README.md").exists()
    assert list_rates(write_card(folder, "run/final-previous-1 --config train.yaml")) == [(1, 0.01)]
    card = write_card(folder, "run/final --config run/effective_config.yaml")
    assert card == write_card(folder, "run/final")


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"train_dataset": {"type": "folder", "folder": "moved"}, "log_interval": 7}, None),
        ({"mixed_precision": "fp16"}, None),
        ({"deepspeed_config": "missing.json", "lr": 5}, None),
        ({"mixed_precision": "bf16"}, "mixed_precision"),
        ({"train_dataset": {"type": "sprites"}}, "train_dataset.type"),
        ({"distillation": {}}, "distillation"),
    ],
)
def test_only_values_that_train_the_weights_must_agree(folder, keys, problem):
    edit_config(folder, **keys)
    done = in_process.run(folder, "card", "run/final-previous-1", "--config", "train.yaml")
    assert done.returncode == (2 if problem else 0), done.stderr
    assert (problem or "") in done.stderr


def test_copied_weights_find_their_run_through_the_config(folder):
    shutil.copytree(folder / "run/final", folder / "shared/model")
    assert "## Training" not in write_card(folder, "shared/model")
    refused = in_process.run(
        folder, "card", "shared/model", "--config", "train.yaml", "--overwrite"
    )
    assert_one_line(refused, 2, "`lr` is 0.01 instead of 0.04")
    edit_config(folder, num_steps=3, lr=0.04)
    assert list_rates(write_card(folder, "shared/model --config train.yaml")) == TRAINED["run"]
    shutil.rmtree(folder / "run")
    card = write_card(folder, "shared/model --config train.yaml")
    assert list_rates(card) == [(3, 0.04)]
    assert "could not be verified" in card
    assert CAPTION not in card


def test_model_converted_from_a_run_is_recognized(folder):
    """For a LoRA run, this is the base model with the LoRA merged into it."""
    succeed(folder, "convert run/checkpoints/00000003/average.safetensors shared/model")
    refused = in_process.run(folder, "card", "shared/model", "--config", "train.yaml")
    assert_one_line(refused, 2, "`lr` is 0.01 instead of 0.04")
    card = write_card(folder, "shared/model --config run/effective_config.yaml")
    assert list_rates(card) == TRAINED["run"]


def test_model_of_a_recipe_gets_the_settings_of_its_stage(folder):
    shutil.copytree(folder / "run/final", folder / "final")
    assert list_rates(write_card(folder, "final")) == TRAINED["run"]


def test_other_weights_in_final_do_not_get_its_settings(folder):
    shutil.rmtree(folder / "run/final")
    (folder / "run/final-previous-1").rename(folder / "run/final")
    assert list_rates(write_card(folder, "run/final")) == [(1, 0.01)]
    shutil.rmtree(folder / "run/previous-1")
    assert "## Training" not in write_card(folder, "run/final")


def test_model_of_a_deleted_attempt_gets_no_settings(folder):
    delete_checkpoints(folder)
    shutil.rmtree(folder / "run/previous-1")
    assert "## Training" not in write_card(folder, "run/final-previous-1")


def test_unfinished_extension_does_not_describe_final(folder):
    delete_checkpoints(folder)
    shutil.rmtree(folder / "run/final")
    (folder / "run/final-previous-2").rename(folder / "run/final")
    (folder / "run/metrics.jsonl").write_text('{"step": 2}\n')
    assert list_rates(write_card(folder, "run/final")) == [(1, 0.03)]


def test_unfinished_run_names_its_checkpoint(folder):
    shutil.rmtree(folder / "run/final")
    assert_one_line(in_process.run(folder, "card", "run"), 2, "unfinished", "00000003")


def test_corrupt_history_is_named(folder, caplog):
    (folder / "run/config_history.json").write_text("[")
    assert "## Training" not in write_card(folder, "run/final")
    assert "config_history.json is corrupt" in caplog.text


def test_changed_data_is_stated_without_its_caption(folder):
    succeed(folder, "train --config train.yaml --steps 4 train_dataset.caption=secret")
    card = write_card(folder, "run/final")
    assert "From step 4 on, the run used other clips or captions" in card
    assert "secret" not in card


def test_config_is_checked_against_a_lora_without_its_run(tmp_path, flat_folder):
    write_inputs(tmp_path, flat_folder, lora={"rank": 2}, num_steps=2)
    succeed(tmp_path, "train --config train.yaml")
    (tmp_path / "run/final").rename(tmp_path / "lora")
    shutil.rmtree(tmp_path / "run")
    assert read_phases(write_card(tmp_path, "lora --config train.yaml"))[0]["lora"] == {"rank": 2}
    command = "card", "lora", "--config", "train.yaml", "--overwrite"
    edit_config(tmp_path, lora={"rank": 4}, num_steps=1, num_frames=3)
    assert_one_line(in_process.run(tmp_path, *command), 2, "lora.rank", "num_steps", "num_frames")
    edit_config(tmp_path, lora=None)
    assert_one_line(in_process.run(tmp_path, *command), 2, "`lora` is missing")


def test_official_config_gets_the_values_of_its_deepspeed_config(tmp_path, flat_folder):
    write_inputs(tmp_path, flat_folder)
    shutil.copytree(ROOT / "ds_configs", tmp_path / "ds_configs")
    official = yaml.safe_load((ROOT / "configs/t2v_train_deepspeed.yaml").read_bytes())
    official |= {key: CONFIG[key] for key in CONFIG.keys() - {"task", "lr", "batch_size"}}
    official |= {"pretrained": str(flat_folder), "num_steps": 8, "motion_lr": None}
    (tmp_path / "train.yaml").write_text(json.dumps(official))
    file = tmp_path / official["deepspeed_config"]
    settings = json.loads(file.read_bytes()) | {"zero_optimization": {"stage": 0}}
    file.write_text(json.dumps(settings | {"train_micro_batch_size_per_gpu": 1}))
    succeed(tmp_path, "train --config train.yaml")
    (stated,) = read_phases(write_card(tmp_path, "run/final --config train.yaml"))
    assert (stated["num_steps"], stated["batch_size"]) == (2, 4)
    assert stated["deepspeed_config"] == {"scheduler": settings["scheduler"]}
    assert not stated.keys() & {"lr_schedule", "warmup_steps"}
    shutil.rmtree(tmp_path / "run/checkpoints")
    (tmp_path / "run/final").rename(tmp_path / "model")
    card = write_card(tmp_path, "model --config train.yaml")
    assert "lr" not in read_phases(card)[0]
    assert "DeepSpeed config may replace" in card


def test_caption_is_the_example_only_if_passed_or_shown(folder, flat_folder):
    is_lora = (folder / "run/final" / LORA_WEIGHTS).exists()
    model = f"{flat_folder.as_posix()} --lora run/final" if is_lora else "run/final"
    succeed(folder, f"generate '{CAPTION}' --model {model} --steps 1 --out videos")
    card = write_card(folder, "run/final --samples videos")
    assert f'demo-t2v generate "{CAPTION}"' in card
    assert f'pipe("{CAPTION}"' in card
    assert "    num_inference_steps: 1\n" in card
    assert not re.search("null|_hash|lora_s", card.partition("## Usage")[0])

    prompt = """Bob's "$5" `dance`"""
    card = write_card(folder, f"run/final --prompt {shlex.quote(prompt)}")
    (command,) = re.findall("^demo-t2v generate.*", card, re.MULTILINE)
    assert shlex.split(command)[2] == prompt
    assert f"pipe({json.dumps(prompt)}" in card
    assert CAPTION not in card
    assert not (folder / "run/final/samples.png").exists()  # it shows the caption

    (folder / "run/final/samples.png").write_text("mine")
    write_card(folder, "run/final")
    assert (folder / "run/final/samples.png").exists()
