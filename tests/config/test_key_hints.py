"""An unknown key or option gets the hint for the key with the same meaning, or no hint."""

import re

import pytest
import yaml

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.schema import iter_fields
from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from helpers import in_process
from helpers.program import ROOT, assert_one_line

COMMON = {"log_dir": "run", "num_steps": 1, "batch_size": 1, "lr": 1}
FOLDER = {"type": "folder", "folder": "clips"}
DENOISER = COMMON | {"task": "denoiser", "base": "tiny"}
CONFIGS = {
    "folder": DENOISER | {"train_dataset": FOLDER},
    "toys": DENOISER | {"train_dataset": {"type": "toys"}},
    "mixed": DENOISER | {"train_dataset": [FOLDER, {"type": "toys"}]},
    "clip": COMMON | {"task": "clip"},
    "generation": {},
}


def get_error(config, name):
    kind = InferenceConfig if config == "generation" else AnyTrainConfig
    try:
        load(kind, None, [f"{name}=4"], CONFIGS[config])
    except ConfigError as error:
        return str(error)
    return ""


def get_hint(config, name):
    error = get_error(config, name)
    assert f"unknown key {name};" in error
    return match[1] if (match := re.search(r"did you mean (\S+)\?", error)) else None


@pytest.mark.parametrize(
    ("config", "names", "key"),
    [
        ("folder", "steps step max_steps max_train_steps epochs num_stpes Max-Steps", "num_steps"),
        ("folder", "learning_rate lrr lora.lr", "lr"),
        ("folder", "epss adam_epsilon", "eps"),
        ("folder", "output_dir out logdir", "log_dir"),
        ("folder", "checkpointing_steps save_ckpt_interval save_interval", "save_ckp_interval"),
        ("folder", "logging_steps log_every_n_steps", "log_interval"),
        ("folder", "max_grad_norm clip_grad", "grad_clip"),
        ("folder", "fps sample_fps train_dataset.fps", "train_dataset.sample_fps"),
        ("folder", "rank lora_rank network_dim lora.r lora.rnak", "lora.rank"),
        ("folder", "batch batchSize train_batch_size", "batch_size"),
        ("folder", "gradient_accumulation_steps gradiant_acumulation", "gradient_accumulation"),
        ("folder", "warmup lr_warmup_steps num_warmup_steps warmup_epochs", "warmup_steps"),
        ("folder", "frames n_sample_frames", "num_frames"),
        ("folder", "width train_dataset.resolution", "resolution"),
        ("folder", "ep flip decay motion prompt weights type min_lr text_encoder_lr", None),
        ("folder", "train_unet vae_batch_size num_train_timesteps lora.dropout csv_path", None),
        ("folder", "train_dataset.seed", "train_dataset.data_seed"),
        ("folder", "minsnrgamma snr_gamma", "min_snr_gamma"),
        ("folder", "clips train_data_dir train_dataset.path", "train_dataset.folder"),
        ("folder", "distillation.num_steps num-clips total_clips train_dataset.num_clips", None),
        ("toys", "fps sample_fps train_dataset.fps", None),
        ("mixed", "fps sample_fps", None),
        ("clip", "fps rank validation_prompt model_path", None),
        ("generation", "cfg cfg_scale", "guidance_scale"),
        ("generation", "length", "num_frames"),
        ("generation", "output output_dir", "out"),
        ("generation", "prompt_file", "prompts"),
        ("generation", "guidance_rescale fp16 num_videos strength vae epochs", None),
    ],
)
def test_hint_names_the_key_with_the_same_meaning(config, names, key):
    hints = {name: get_hint(config, name) for name in names.split()}
    assert hints == dict.fromkeys(hints, key)


def test_hint_for_epochs_states_the_unit():
    assert "num_steps counts steps, not epochs" in get_error("folder", "num_train_epochs")
    assert "epochs" not in get_error("folder", "steps")


def test_every_key_is_found_with_two_letters_swapped():
    for key in DenoiserTrainConfig.model_fields.keys() - {"lr"}:
        assert get_hint("folder", key[:-2] + key[-1] + key[-2] + "s" * (key[-1] == key[-2])) == key


@pytest.mark.parametrize("config", ["folder", "toys", "mixed", "clip"])
def test_only_keys_of_the_task_and_dataset_type_are_named(config):
    named = set(get_error(config, "xyz").partition("expected one of: ")[2].split(", "))
    assert "num_steps" in named
    nested = {key.replace(".", "_") for key, _ in iter_fields(AnyTrainConfig) if "." in key}
    named |= {get_hint(config, name) for name in nested} - {None}
    for key in named:
        assert not re.search("unknown key|not a mapping", get_error(config, key))


def test_override_for_a_list_of_datasets_names_the_fix():
    error = get_error("mixed", "train_dataset.time_columns")
    assert "Set `time_columns` in its entries in the config file" in error


def test_hint_in_a_list_of_datasets_follows_the_type_of_its_entry():
    datasets = [{"type": "toys"}, FOLDER | {"fps": 8}]
    with pytest.raises(ConfigError, match=r"did you mean train_dataset\.1\.sample_fps\?"):
        load(AnyTrainConfig, None, (), DENOISER | {"train_dataset": datasets})


@pytest.mark.parametrize(
    ("command", "hint"),
    [
        ("train --warmup-steps 500", "Pass warmup_steps=VALUE"),
        ("train --learning-rate=1 --config missing.yaml", "Pass lr=VALUE"),
        ("train --epochs 3 --clips a", "num_steps counts steps, not epochs"),
        ("train --lora_rank 4 --clips a", "Pass lora.rank=VALUE"),
        ("train --lora_rank 4 --clips a --from-scratch", "pass config keys as key=value"),
        ("train --output_dir b --clips a --from-scratch", "pass config keys as key=value"),
        ("train --lora_rank 4 --config clip.yaml", "pass config keys as key=value"),
        ("train --fps 8 --config folder.yaml", "Pass train_dataset.sample_fps=VALUE"),
        ("train --fps 8 --config toys.yaml", "pass config keys as key=value"),
        ("train --fps 8 --config folder.yaml train_dataset.type=x", "pass config keys as"),
        ("train --seed 5 --minutes x --help --config", "Pass seed=VALUE"),
        ("train --clip a", "did you mean --clips?"),
        ("train --from_scratch", "did you mean --from-scratch?"),
        ("data encode --config folder.yaml --frames 4", "Pass num_frames=VALUE"),
        ("data encode --config folder.yaml --out a", "pass config keys as key=value"),
        ("train --clips a --from-scratch --motion_lr 1", "Pass motion_lr=VALUE"),
        ("generate a --length 8", "use --frames"),
        ("generate a --lora-scale 1", "use --lora-strength"),
    ],
)
def test_unknown_option_names_its_replacement(tmp_path, command, hint):
    for name, config in CONFIGS.items():
        (tmp_path / f"{name}.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
    in_process.assert_refused(tmp_path, hint, *command.split())


@pytest.mark.parametrize(
    ("option", "file", "word", "hint"),
    [
        ("--config", "t2v_train_deepspeed.yaml", "--fps", "train_dataset.sample_fps=VALUE"),
        ("--recipe", "sprites/recipe.yaml", "output_dir=a", "every path of its stage configs"),
        ("--recipe", "tiny/recipe.yaml", "logdir=a", "every path of its stage configs"),
        ("--recipe", "tiny/recipe.yaml", "steps=3", "did you mean num_steps?"),
        ("--recipe", "tiny/recipe.yaml", "clips.steps=3", "did you mean clips.num_steps?"),
        ("--recipe", "tiny/recipe.yaml", "clips.output-dir=a", "did you mean clips.log_dir?"),
        ("--recipe", "tiny/recipe.yaml", "clips.loar.rank=2", "did you mean clips.lora?"),
        ("--config", "sprites/fast.yaml", "train_dataset.num_clips=4", "mean train_dataset.clips?"),
    ],
)
def test_hint_fits_a_shipped_config(option, file, word, hint, caplog):
    assert_one_line(in_process.run(ROOT, "train", option, f"configs/{file}", word), 2, hint)
    assert not caplog.text


@pytest.mark.parametrize("section", ["{enable: false}", "{inner: {enable: false}}", "[1]"])
@pytest.mark.parametrize("name", ["t2v_train_deepspeed", "t2v_inference_deepspeed", "train"])
def test_unknown_section_is_named(tmp_path, monkeypatch, name, section):
    monkeypatch.chdir(ROOT)
    text = (ROOT / f"configs/{name}.yaml").read_text("utf-8")
    (file := tmp_path / "config.yaml").write_text(f"{text}\nmy_method: {section}\n", "utf-8")
    with pytest.raises(ConfigError, match="unknown key my_method;"):
        load(AnyTrainConfig if "train" in name else InferenceConfig, file)
