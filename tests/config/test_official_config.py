"""Tests that keys in official configs are applied, ignored with a warning, or rejected."""

import copy
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from helpers.program import ROOT
from helpers.released_checkout import DEEPSPEED, INFERENCE, NEGATIVE, TRAINING, write_configurations

CLIP = "models/modelscopet2v/open_clip_pytorch_model.bin"
VAE = "models/modelscopet2v/VQGAN_autoencoder.pth"
JSON = Path("ds_configs/ds_config_inference.json")


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Write the official inference and training configs and return their relative paths."""
    monkeypatch.chdir(tmp_path)
    inference, training = write_configurations(tmp_path)
    return inference.relative_to(tmp_path), training.relative_to(tmp_path)


def list_ignored_keys(caplog: pytest.LogCaptureFixture, file: Path) -> list[str]:
    """Return the keys that the only warning names."""
    (message,) = (record.message for record in caplog.records if record.levelname == "WARNING")
    assert message.startswith(f"{file}: ")
    return message.rpartition(": ")[2].split(", ")


def test_official_inference_config_loads(
    files: tuple[Path, Path], caplog: pytest.LogCaptureFixture
) -> None:
    config = load(InferenceConfig, files[0])
    assert config == InferenceConfig(
        pretrained=f"models/demo/demo.pth,{VAE},{CLIP},models/demo/motion_encoder.pth",
        out="inference/DEMO_InferenceDatasetRepeat",
        infer_dataset={"csv_path": "prompts/test_prompt.csv", "repeat_times": 5},
        batch_size=16,
        decoder_bs=16,
        max_frames=16,
        resolution=(256, 256),
        guide_scale=9.0,
        ddim_timesteps=50,
        negative_prompt=NEGATIVE,
        inference_seed=42,
        dtype="auto",  # float16 on a GPU
    )
    named = list_ignored_keys(caplog, files[0])
    assert len(named) == len(set(named)) == 19
    assert {"num_workers", "prefetch_factor", "max_words", "use_ema", "sample_fps"} <= set(named)
    assert {"UNet.text_reweight", "Diffusion.var_type"} <= set(named)


@pytest.mark.parametrize(
    ("settings", "keys"),
    [
        ({"fp16": {"enabled": False}, "zero_optimization": {"stage": 2}}, {"dtype": "float32"}),
        ({"zero_optimization": {"stage": 3}}, {"deepspeed_config": JSON, "dtype": "auto"}),
        (None, {"dtype": "auto", "deepspeed_config": None}),
    ],
)
def test_inference_reads_deepspeed_config(
    files: tuple[Path, Path],
    caplog: pytest.LogCaptureFixture,
    settings: dict[str, Any] | None,
    keys: dict[str, Any],
) -> None:
    """The DeepSpeed config determines the precision and sharding."""
    JSON.unlink() if settings is None else JSON.write_text(json.dumps(settings))
    assert load(InferenceConfig, files[0]).model_dump(include=keys) == keys
    assert ("deepspeed_config" in caplog.messages[0]) == (settings is None)


def test_official_training_config_loads(
    files: tuple[Path, Path], caplog: pytest.LogCaptureFixture
) -> None:
    config = load(AnyTrainConfig, files[1])
    assert isinstance(config, DenoiserTrainConfig)
    model = Path(f"models/modelscopet2v/text2video_pytorch_model.pth,{VAE},{CLIP}")
    assert (config.base, config.clip, config.autoencoder) == (model, model, model)
    keys_to_check = {"type", "csv_path", "video_dir", "repeat_frames"}
    assert config.train_dataset.model_dump(include=keys_to_check) == {
        "type": "webvid",
        "csv_path": Path("data/webvid/train_sample.csv"),
        "video_dir": Path("data/webvid/videos"),
        "repeat_frames": True,
    }
    expected = {
        "log_dir": Path("workspace"), "seed": 8888,
        "deepspeed_config": Path("ds_configs/ds_config_train.json"),
        "batch_size": 16, "gradient_accumulation": 4, "lr": 5e-5, "motion_lr": 1e-6,
        "weight_decay": 0, "grad_clip": 1, "ema_decay": None, "mixed_precision": "fp16",
        "gradient_checkpointing": True, "model": {"motion": True, "dropout": 0.1},
        "resolution": 256, "num_frames": 16, "prediction_type": "epsilon",
        "p_zero": 0.1, "p_zero_motion": 0, "negative_prompt": NEGATIVE,
        "noise_strength": 0, "freeze_unet": True,
        "stop_grad_index": 10, "flow": "raft", "video_motion_space": "eps",
        "sample_latents": True, "flow_resolution": 128,
        "video_motion_weight": 0.1, "text_motion_weight": 0.1, "regularization_weight": 0.1,
        "num_steps": 250_000, "save_ckp_interval": 500, "log_interval": 25,
        "num_inference_steps": 50, "guidance_scale": 9,
    }  # fmt: skip
    assert config.model_dump(include=set(expected)) == expected
    named = list_ignored_keys(caplog, files[1])
    assert len(named) == 18
    assert {"noise_strength", "num_workers", "use_zero_infer", "resume_step"} <= set(named)


def test_batch_size_scales_with_world_size_and_only_rank_0_warns(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "8")
    monkeypatch.setenv("RANK", "3")
    assert load(AnyTrainConfig, files[1]).batch_size == 4 * 4 * 8
    assert caplog.messages == []


def test_step_counts_use_the_derived_accumulation(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "0")
    settings = {"train_batch_size": 40, "train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0}
    Path("own.json").write_text(json.dumps(settings), "utf-8")
    config = load(AnyTrainConfig, files[1], ["deepspeed_config=own.json", "num_steps=100"])
    assert (config.batch_size, config.gradient_accumulation, config.num_steps) == (40, 5, 20)
    assert config.grad_clip == 0


@pytest.mark.parametrize(
    ("total", "overrides", "expected"),
    [
        (20, ["deepspeed_config=null"], (5, 20)),
        (20, ["batch_size=2"], (5, 20)),
        (20, ["deepspeed_config=null", "batch_size=2"], (1, 100)),
        (20, ["gradient_accumulation=5"], (5, 100)),
        (22, ["deepspeed_config=null"], (1, 100)),
    ],
)
def test_derived_accumulation_respects_explicit_settings(
    files: tuple[Path, Path], total: int, overrides: list[str], expected: tuple[int, int]
) -> None:
    settings = {"train_batch_size": total, "train_micro_batch_size_per_gpu": 4}
    Path("ds_configs/ds_config_train.json").write_text(json.dumps(settings), "utf-8")
    config = load(AnyTrainConfig, files[1], [*overrides, "num_steps=100"])
    assert (config.gradient_accumulation, config.num_steps) == expected


def test_overrides_accept_keys_of_both_projects(files: tuple[Path, Path]) -> None:
    config = load(
        InferenceConfig,
        files[0],
        ["Pretrain.resume_checkpoint=a.pth", "use_fp16=false", "log_dir=b", "ddim_timesteps=3"],
        {"batch_size": 2, "infer_dataset.csv_path": "c.csv"},
    )
    assert config.model == f"a.pth,{VAE},{CLIP},models/demo/motion_encoder.pth"
    assert (config.out, config.dtype) == ("b/DEMO_InferenceDatasetRepeat", "float32")
    assert (config.num_inference_steps, config.batch_size) == (3, 2)
    assert (config.infer_dataset.csv_path, config.infer_dataset.repeat_times) == (Path("c.csv"), 5)
    config = load(InferenceConfig, files[0], ["pretrained=sprites", "out=d", "dtype=bfloat16"])
    assert (config.model, config.out, config.dtype) == ("sprites", "d", "bfloat16")
    overrides = ["num_steps=8", "train_dataset.video_folder=v", "train_dataset.sample_fps=4"]
    config = load(AnyTrainConfig, files[1], [*overrides, "flow=raft"])
    assert config.num_steps == 2  # four micro-batches per step
    assert (config.train_dataset.video_dir, config.train_dataset.sample_fps) == (Path("v"), 4)


@pytest.mark.parametrize(
    "values",
    [
        {"deepspeed_config": "own.json"},
        {"deepspeed_config": "own.json", "num_steps": 160, "log_interval": 16},
        {"pretrained": "sprites"},
        {"pretrained": "workspace/checkpoints/00000500"},
        {"num_steps": "1e3", "save_ckp_interval": 10},
        {"train_dataset.type": "Mine", "train_dataset.csv_path": "a.csv", "train_dataset.k": 2},
        {"train_dataset.resolution": [64, 64], "train_dataset.video_folder": "v"},
        {"freeze_unet": False, "UNet.use_checkpoint": False, "sample_fps": 8, "seed": 1},
    ],
    ids=" ".join,
)
def test_overrides_act_like_the_same_keys_in_the_file(
    files: tuple[Path, Path], caplog: pytest.LogCaptureFixture, values: dict[str, Any]
) -> None:
    Path("own.json").write_text(json.dumps(DEEPSPEED | {"gradient_accumulation_steps": 16}))
    original = load(AnyTrainConfig, files[1])
    caplog.clear()
    overridden = load(AnyTrainConfig, files[1], [f"{key}={value}" for key, value in values.items()])
    assert "require DeepSpeed" not in caplog.text
    assert "Ignoring `" not in caplog.text
    tree = TRAINING
    for key, value in values.items():
        tree = changed(tree, key, value)
    files[1].write_text(json.dumps(tree))
    assert overridden == load(AnyTrainConfig, files[1]) != original
    assert overridden.base == Path(values.get("pretrained", original.base))


@pytest.mark.parametrize(
    ("overrides", "weights", "ignored"),
    [
        ("pretrained=a.pth", "a.pth", []),
        ("pretrained=a.pth motion_encoder.pretrained=null", "a.pth", []),
        ("pretrained=a.pth motion_encoder.pretrained=m.pth", "a.pth,,,m.pth", []),
        ("pretrained=a.pth auto_encoder.pretrained=v.pth", "a.pth,v.pth", []),
        ("pretrained=a.pth,v.pth embedder.pretrained=c.bin", "a.pth,v.pth,c.bin", []),
        ("pretrained=a.pth,v.pth auto_encoder.pretrained=w.pth", "a.pth,v.pth", ["w.pth"]),
        ("pretrained=sprites motion_encoder.pretrained=m.pth", "sprites", ["m.pth"]),
        ("pretrained=a.pth Pretrain.resume_checkpoint=b.pth", "a.pth", ["b.pth"]),
        ("Pretrain.resume_checkpoint=sprites", "sprites", []),
    ],
)
def test_weight_overrides_are_combined_or_reported(files, caplog, overrides, weights, ignored):
    Path("a.pth").touch()
    Path("v.pth").touch()
    assert load(InferenceConfig, files[0], overrides.split()).model == weights
    assert re.findall(r"Ignoring `\S+` \((\S+)\)", caplog.text) == ignored


def test_overrides_are_not_shadowed_by_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    file = Path("configs/t2v_train_deepspeed.yaml")
    overrides = ["Pretrain.resume_checkpoint=a.pth", "resolution=[64, 64]", "num_steps=1e3"]
    config = load(AnyTrainConfig, file, overrides)
    assert (config.base, config.resolution, config.num_steps) == (Path("a.pth"), 64, 250)
    with pytest.raises(ConfigError, match=r"missing\.json cannot be read"):
        load(AnyTrainConfig, file, ["deepspeed_config=missing.json"])
    with pytest.raises(ConfigError, match=r"^command line: num_steps: .*greater than or equal"):
        load(AnyTrainConfig, file, ["num_steps=0"])


def test_auto_values_in_the_deepspeed_config_use_the_official_recipe(
    files: tuple[Path, Path],
) -> None:
    override = f"deepspeed_config={ROOT}/configs/deepspeed/train_zero1.json"
    config = load(AnyTrainConfig, files[1], [override])
    assert (config.batch_size, config.lr, config.num_steps) == (16, 5e-5, 250_000)
    files[1].write_text(json.dumps(TRAINING | {"lr": 0.5, "batch_size": 2}))
    config = load(AnyTrainConfig, files[1], [override])
    assert (config.batch_size, config.lr, config.num_steps) == (2, 0.5, 1_000_000)
    Path("total.json").write_text('{"train_batch_size": 6}')
    assert load(AnyTrainConfig, files[1], ["deepspeed_config=total.json"]).batch_size == 6


def test_training_can_start_from_demo_weights(files: tuple[Path, Path]) -> None:
    denoiser, encoder = "models/demo/demo.pth", "models/demo/motion_encoder.pth"
    overrides = ["Pretrain.from_modelscope=false", f"Pretrain.resume_checkpoint={denoiser}"]
    config = load(AnyTrainConfig, files[1], [*overrides, f"motion_encoder.pretrained={encoder}"])
    assert config.base == config.clip == Path(f"{denoiser},{VAE},{CLIP},{encoder}")


def test_deepspeed_settings_apply_without_deepspeed(
    files: tuple[Path, Path], caplog: pytest.LogCaptureFixture
) -> None:
    config = load(AnyTrainConfig, files[1], ["deepspeed_config=null"])
    (note,) = [text for text in caplog.messages if "ds_config_train.json" in text]
    for key in ("optimizer.params.betas", "scheduler.type", "scheduler.params.cycle_max_lr"):
        assert key in note
    assert "optimizer.params.lr" not in note
    assert config.deepspeed_config is None
    assert (config.lr, config.batch_size) == (5e-5, 16)  # still read from the JSON file
    Path("ds_configs/ds_config_train.json").unlink()
    with pytest.raises(ConfigError, match=r"ds_config_train\.json cannot be read \(No such file"):
        load(AnyTrainConfig, files[1])
    with pytest.raises(ConfigError, match="batch_size: Field required"):
        load(AnyTrainConfig, files[1], ["deepspeed_config=null"])
    config = load(AnyTrainConfig, files[1], ["deepspeed_config=null", "batch_size=2", "lr=0.1"])
    assert (config.batch_size, config.gradient_accumulation) == (2, 1)


def test_deepspeed_config_variants(files: tuple[Path, Path]) -> None:
    file = Path("ds_configs/ds_config_train.json")
    plain = {k: v for k, v in DEEPSPEED.items() if k not in ("scheduler", "gradient_clipping")}
    adam = {"type": "Adam", "params": {"lr": 1e-4, "weight_decay": 0.1}}
    file.write_text(json.dumps(plain | {"gradient_accumulation_steps": "auto", "optimizer": adam}))
    config = load(AnyTrainConfig, files[1])
    assert (config.gradient_accumulation, config.batch_size, config.num_steps) == (1, 4, 1_000_000)
    assert (config.lr, config.weight_decay, config.grad_clip) == (1e-4, 0.1, 1.0)
    assert (config.lr_schedule, config.warmup_steps) == ("constant", 0)
    file.write_text("{")
    with pytest.raises(ConfigError, match=r"ds_config_train\.json, line 1: Invalid JSON"):
        load(AnyTrainConfig, files[1])
    file.write_text("[]")
    with pytest.raises(ConfigError, match="batch_size: Field required"):
        load(AnyTrainConfig, files[1])


def changed(tree: dict[str, Any], dotted: str, value: Any) -> dict[str, Any]:
    """Return a copy of `tree` with a dotted key set to `value`, or removed if `value` is None."""
    tree = copy.deepcopy(tree)
    node, *parents, last = tree, *dotted.split(".")
    for parent in parents:
        node = node[parent]
    if value is None:
        del node[last]
    else:
        node[last] = value
    return tree


BOTH = (INFERENCE, TRAINING)


@pytest.mark.parametrize(
    ("trees", "key", "value", "line"),
    [
        (
            BOTH,
            "Diffusion.schedule",
            "cosine",
            'to match the official weights, but got "cosine"',
        ),
        (BOTH, "Diffusion.schedule_param.zero_terminal_snr", True, "weights, but got true"),
        (
            BOTH,
            "UNet.dim_mult",
            [1, 2, 4],
            "] to match the official weights, but got [1, 2, 4]",
        ),
        (BOTH, "scale_factor", 0.2, "must be 0.18215 to match the official weights"),
        ([INFERENCE], "TASK_TYPE", "train_t2v_deepspeed", "is meant for `demo-t2v train`"),
        ([INFERENCE], "TASK_TYPE", "inference_i2v", "inference_i2v` is not a DEMO task"),
        ([INFERENCE], "Pretrain.from_modelscope", True, "true` is only valid for training"),
        ([INFERENCE], "Pretrain.resume_checkpoint", None, "is missing"),
        ([TRAINING], "TASK_TYPE", "inference_t2v_deepspeed", "is meant for `demo-t2v generate`"),
        ([TRAINING], "train_dataset.csv_path", None, "Field required"),
        ([TRAINING], "clip_visual.pretrained", "a", f"must match `embedder.pretrained` ({CLIP})"),
        (
            [TRAINING],
            "motion_encoder.pretrained",
            "a",
            f"must match `embedder.pretrained` ({CLIP})",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_settings_that_change_results_are_rejected(
    files: tuple[Path, Path], trees: Sequence[dict[str, Any]], key: str, value: Any, line: str
) -> None:
    for tree in trees:
        kind, file = (
            (InferenceConfig, files[0]) if tree is INFERENCE else (AnyTrainConfig, files[1])
        )
        file.write_text(json.dumps(changed(tree, key, value)))
        with pytest.raises(
            ConfigError, match=rf"^{re.escape(str(file))}: `?{key}.*{re.escape(line)}.*\Z"
        ):
            load(kind, file)


def test_unknown_keys_and_non_square_sizes_are_rejected(files: tuple[Path, Path]) -> None:
    files[0].write_text(json.dumps(INFERENCE | {"batch_sise": 3}))
    with pytest.raises(ConfigError, match="unknown key batch_sise; did you mean batch_size"):
        load(InferenceConfig, files[0])
    files[1].write_text(json.dumps(changed(TRAINING, "train_dataset.resolution", [256, 448])))
    with pytest.raises(
        ConfigError, match=r"`resolution` must be a square size such as .256, 256., but"
    ):
        load(AnyTrainConfig, files[1])


def test_omitted_keys_use_official_defaults(tmp_path: Path) -> None:
    """This project's keys can be mixed with the official ones."""
    file = tmp_path / "short.yaml"
    tree = {"Pretrain": {"resume_checkpoint": "a.pth"}, "infer_dataset": {"csv_path": "a.csv"}}
    file.write_text(json.dumps(tree | {"log_dir": "b", "format": "webm"}))
    config = load(InferenceConfig, file)
    assert (config.guidance_scale, config.infer_dataset.repeat_times) == (3.0, 5)
    assert (config.model, config.out, config.format) == ("a.pth", "b", "webm")


def test_shipped_configs_match_official_values(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the output folder and the automatically located weight files differ."""
    official = load(InferenceConfig, files[0]), load(AnyTrainConfig, files[1])
    monkeypatch.chdir(ROOT)
    shipped = load(InferenceConfig, files[0]), load(AnyTrainConfig, files[1])
    model, base = "models/demo/demo.pth", "models/modelscopet2v/text2video_pytorch_model.pth"
    assert shipped[0] == official[0].model_copy(
        update={"model": model, "out": "inference"}
        | dict.fromkeys(("num_frames", "height", "width", "negative_prompt"))  # model defaults
    )
    paths = dict.fromkeys(("base", "clip", "autoencoder"), Path(base))
    assert shipped[1] == official[1].model_copy(update=paths | {"num_inference_steps": None})


def test_custom_config_in_official_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This project's keys override the official defaults, and `pretrained` names the model."""
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "own.yaml"
    tree = {"TASK_TYPE": "train_t2v_deepspeed", "pretrained": "a.pth", "deepspeed_config": None}
    tree |= {"num_steps": 2, "batch_size": 1, "lr": 0.1, "log_dir": "run"}
    Path("a.pth").touch()
    for dataset, expected in (
        ({"type": "folder", "folder": "clips"}, {"folder": Path("clips")}),
        (
            {"type": "Mine", "csv_path": "a.csv", "resolution": [64, 64]},
            {"source": "tools.datasets.video_datasets:Mine", "args": {"csv_path": "a.csv"}},
        ),
    ):
        file.write_text(json.dumps(tree | {"train_dataset": dataset, "flow": "lucas_kanade"}))
        config = load(AnyTrainConfig, file, ["lr=0.1"])
        assert config.train_dataset.model_dump(include=expected) == expected
        assert (config.flow, config.base, config.clip) == ("lucas_kanade", *[Path("a.pth")] * 2)


@pytest.mark.parametrize("name", ["models/dmeo", "models/dmeo/demo.pth", "a.pth,models/b.bin"])
def test_missing_weight_path_is_rejected(tmp_path: Path, name: str) -> None:
    """The Hub is not queried, even though `models/dmeo` looks like a repository ID."""
    file = tmp_path / "own.yaml"
    file.write_text(f"TASK_TYPE: inference_t2v_deepspeed\npretrained: {name}")
    for overrides in ([], [f"pretrained={name}"]):
        with pytest.raises(
            ConfigError, match=r"`pretrained` path .* does not exist.*demo-t2v download"
        ):
            load(InferenceConfig, file, overrides)


@pytest.mark.parametrize(
    ("overrides", "options", "warns"),
    [
        ([], {}, True),
        (["max_frames=24"], {}, True),
        ([], {"num_frames": 24}, True),
        (["window_frames=null"], {}, True),
        (["max_frames=16"], {}, False),
        (["window_frames=24"], {}, False),
        ([], {"window_frames": 16}, False),
    ],
)
def test_long_video_gets_a_warning_about_windows(files, caplog, overrides, options, warns):
    text = files[0].read_text("utf-8")
    files[0].write_text(text.replace("max_frames: 16", "max_frames: 24"), "utf-8")
    load(InferenceConfig, files[0], overrides, options)
    assert ("`window_frames=24`" in caplog.text) == warns


@pytest.mark.parametrize("folder", ["~", "$HOME", "${HOME}"])
def test_weight_paths_are_expanded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    (tmp_path / "mine.pth").touch()
    file = tmp_path / "own.yaml"
    file.write_text(f"TASK_TYPE: inference_t2v_deepspeed\npretrained: {folder}/mine.pth")
    for overrides in ([], [f"model={folder}/mine.pth"]):
        assert Path(load(InferenceConfig, file, overrides).model) == tmp_path / "mine.pth"
    with pytest.raises(ConfigError, match=r"missing\.pth does not exist"):
        load(InferenceConfig, file, [f"pretrained={folder}/mine.pth,{folder}/missing.pth"])
    with pytest.raises(ConfigError, match="UNSET_FOLDER is not set"):
        load(InferenceConfig, file, ["pretrained=$UNSET_FOLDER/mine.pth"])


def test_weight_path_with_a_literal_dollar_sign_is_checked(tmp_path: Path) -> None:
    weights = tmp_path / "mine$.pth"
    file = tmp_path / "own.yaml"
    file.write_text(f"TASK_TYPE: inference_t2v_deepspeed\npretrained: {weights}", "utf-8")
    with pytest.raises(ConfigError, match="does not exist"):
        load(InferenceConfig, file)
    weights.touch()
    assert Path(load(InferenceConfig, file).model) == weights
