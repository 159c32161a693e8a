"""The advice in error messages works when it is followed."""

import re
from pathlib import Path

import pytest

from demo_t2v.config import ConfigError, InferenceConfig, load
from demo_t2v.inference.runner import Runner
from demo_t2v.loaders.model_folder import ModelError
from demo_t2v.model_zoo.convert.download import FOLDERS
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.training.config import AnyTrainConfig
from helpers.in_process import run
from helpers.program import ROOT
from launch import split

OFFICIAL = ROOT / "configs/t2v_inference_deepspeed.yaml"


def test_changed_setting_is_shown_and_overwritten_through_the_launcher(tmp_path, flat_folder):
    (tmp_path / "prompts").mkdir()
    (tmp_path / "prompts/test_prompt.csv").write_text("id,prompt\n1,a car\n")
    words = ["generate", str(OFFICIAL), "--", f"pretrained={flat_folder}", "ddim_timesteps=1"]
    words += ["infer_dataset.repeat_times=1", "log_dir=2026-12-30"]
    negative = "negative_prompt=" + "blurry, " * 10
    assert run(tmp_path, *split([*words, negative + "text"])[1]).returncode == 0
    words.append(negative + "watermark")
    refused = run(tmp_path, *split(words)[1])
    assert refused.returncode == 2
    assert re.search(r"text', not .*watermark'. Pass --overwrite or .* --out", refused.stderr)
    for advice, folder in ((["--overwrite"], "2026-12-30"), (["--out", "new"], "new")):
        assert run(tmp_path, *split([*words, *advice])[1]).returncode == 0
        assert "watermark" in (tmp_path / folder / "manifest.jsonl").read_text("utf-8")


def test_overflow_is_fixed_in_float32(tmp_path, flat_folder, monkeypatch):
    decode = Runner.decode

    def overflow(runner, latents):
        latents = latents.clone()
        latents[-1] *= 1 if runner.dtype == "float32" else float("nan")
        return decode(runner, latents)

    monkeypatch.setattr(Runner, "decode", overflow)
    words = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--repeat", 2)
    failed = run(tmp_path, *words, "--dtype", "bfloat16", "--out", "a")
    assert "--dtype float32 with a different --out" in failed.stderr
    assert run(tmp_path, *words, "--dtype", "float32", "--out", "b").returncode == 0
    assert [len([*tmp_path.glob(f"{name}/*.mp4")]) for name in "ab"] == [1, 2]


@pytest.mark.parametrize(("name", "clone"), FOLDERS.values())
def test_missing_weights_folder_names_its_clone(tmp_path, monkeypatch, name, clone):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ModelError, match=r"download\.sh"):
        resolve(f"models/{name}")
    Path("models", clone).mkdir(parents=True)
    Path("models", clone, "unet.pth").touch()
    if Path("models", name).exists():
        pytest.skip("the file system ignores case")
    with pytest.raises(ModelError, match=f"Use the Git clone models/{clone} "):
        resolve(f"models/{name}")
    with pytest.raises(ConfigError, match=f"Use the Git clone models/{clone} "):
        load(InferenceConfig, OFFICIAL, [f"pretrained=models/{name}"])
    assert clone in load(InferenceConfig, OFFICIAL, [f"pretrained=models/{clone}"]).model


@pytest.mark.parametrize("text", ["2026-12-30", "481516", "007", "1.10", "2026_12_30", "yes"])
@pytest.mark.parametrize("in_file", [False, True])
def test_official_configs_keep_names_as_written(tmp_path, text, in_file):
    def read(kind, task, *keys):
        file = tmp_path / "config.yaml"
        file.write_text(task + "".join(f"\n{key}: {text}" for key in keys if in_file))
        return load(kind, file, [f"{key}={text}" for key in keys if not in_file])

    keys = ("log_dir", "pretrained", "negative_prompt")
    config = read(InferenceConfig, "TASK_TYPE: inference_t2v_deepspeed", *keys)
    assert (config.out, config.model, config.negative_prompt) == (text,) * 3
    keys += ("train_dataset.video_folder", "train_dataset.csv_path")
    task = "TASK_TYPE: train_t2v_deepspeed\nnum_steps: 1\nbatch_size: 1\nlr: 0.1"
    config = read(AnyTrainConfig, task, *keys)
    assert (config.log_dir, config.base, config.train_dataset.video_dir) == (Path(text),) * 3


def test_model_name_false_means_no_subfolder():
    assert load(InferenceConfig, OFFICIAL, ["log_dir=out", "model_name=false"]).out == "out"


@pytest.mark.parametrize("text", ["(blur: 1.4), (text: 1.2)", "[blurry], text", "run #2"])
def test_overrides_of_the_official_config_may_contain_yaml_syntax(text):
    overrides = [f"negative_prompt={text}", f"log_dir={text}", "use_fp16=false"]
    config = load(InferenceConfig, OFFICIAL, overrides)
    assert (config.negative_prompt, config.out, config.dtype) == (text, text, "float32")


@pytest.mark.parametrize("override", ["log_dir=", "log_dir=null", "scale=2026-12-30"])
def test_invalid_official_override_names_its_key(override):
    with pytest.raises(ConfigError, match=f"`{override.partition('=')[0]}` must be"):
        load(InferenceConfig, OFFICIAL, [override])
