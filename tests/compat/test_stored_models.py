"""Models, LoRAs and motion tokens of earlier releases load, and generate the same frames."""

import json
import shlex
import shutil
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from diffusers import DiffusionPipeline
from safetensors.torch import load, save

from demo_t2v import DemoPipeline
from demo_t2v.inference.modular_blocks import DemoBlocks
from helpers import in_process
from helpers.stored_data import (
    copy_files,
    is_same,
    locate,
    read_frames,
    read_json,
    read_lines,
    read_manifest,
    succeed,
    unpack,
    write_json,
    write_lora_config,
)
from helpers.variations import slow

PROMPT = "鲨鱼在沙丘上飞"
"""A prompt that the models of 0.7 and later know."""
PACKAGE = Path(str(files("demo_t2v")))


def load_both_ways(folder: Path) -> list[Any]:
    """Load a model with this package, and with diffusers alone."""
    return [
        DemoPipeline.from_pretrained(folder),
        DiffusionPipeline.from_pretrained(folder, trust_remote_code=True),
    ]


def generate(pipeline: Any, prompt: str = PROMPT, seed: int = 0, **options: Any) -> np.ndarray:
    """Generate a video with values from 0 to 255."""
    generator = torch.Generator().manual_seed(seed)
    return pipeline(prompt, generator=generator, **options).frames[0] * 255


def have_same_weights(one: torch.nn.Module, other: torch.nn.Module) -> bool:
    return all(map(torch.equal, one.parameters(), other.parameters()))


def assert_same_tensors(file: Path, expected: Path) -> None:
    torch.testing.assert_close(load(file.read_bytes()), load(expected.read_bytes()), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.1", "0.2"])
def test_first_models_generate_in_python(release: str, tmp_path: Path) -> None:
    folder = unpack(release, tmp_path, "runs/demo/final") / "runs/demo/final"
    # The models of 0.1 lack the file with which diffusers finds the pipeline class.
    pipelines = (
        [DemoPipeline.from_pretrained(folder)] if release == "0.1" else load_both_ways(folder)
    )
    for pipeline in pipelines:
        assert generate(pipeline, "a bell").shape == (2, 16, 16, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "model", "out", "index", "options"),
    [
        # A linear VAE and a tokenizer that were trained from scratch.
        ("0.6", "runs/scratch/final", "outputs-scratch", 0, {}),
        ("0.6", "converted", "outputs-checkpoint", 0, {}),
        # The model's index has a `window_stride`.
        ("0.7", "model", "outputs", 1, {"num_frames": 10}),
    ],
)
def test_model_generates_the_stored_frames(release, model, out, index, options, tmp_path) -> None:
    stored = unpack(release, tmp_path, model, out)
    record = read_manifest(stored / out)[index]
    for pipeline in load_both_ways(stored / model):
        frames = generate(pipeline, record["prompt"], record["seed"], **options)
        assert is_same(frames, read_frames(stored / out / record["file"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "lora", "out", "min_effect"),
    [
        # This LoRA is too weak to show in the stored 8-bit frames.
        ("0.4", "final", "outputs-lora", 0),
        # This model has patches, and an ignored LoRA would fail the comparison.
        ("0.5", "checkpoints/00000002", "outputs-checkpoint", 2),
    ],
)
def test_lora_generates_the_stored_frames(release, lora, out, min_effect, tmp_path) -> None:
    stored = unpack(release, tmp_path, "runs/model", "runs/my-motion", out)
    record = read_manifest(stored / out)[0]
    for pipeline in load_both_ways(stored / "runs/model/final"):
        pipeline.load_lora_weights(stored / "runs/my-motion" / lora)
        pipeline.set_adapters(pipeline.get_active_adapters(), record["settings"]["lora_strength"])
        frames = generate(pipeline, record["prompt"], record["seed"], num_frames=4)
        assert is_same(frames, read_frames(stored / out / record["file"]))
    pipeline.unload_lora_weights()
    control = generate(pipeline, record["prompt"], record["seed"], num_frames=4)
    assert np.abs(control - frames).max() > min_effect


@pytest.mark.slow
def test_tokenizer_keeps_one_token_per_chinese_character(tmp_path: Path) -> None:
    pipeline = DemoPipeline.from_pretrained(unpack("0.7", tmp_path, "model") / "model")
    assert len(pipeline.tokenizer(PROMPT).input_ids) == len(PROMPT) + 2


@pytest.mark.slow
def test_model_loads_as_modular_pipeline(tmp_path: Path) -> None:
    folder = unpack("0.5", tmp_path, "runs/model") / "runs/model/final"
    pipeline = DemoBlocks().init_pipeline(str(folder))
    pipeline.load_components(dtype=torch.float32)
    assert pipeline(prompt="a car", output="videos").shape == (1, 4, 32, 32, 3)


@pytest.mark.slow
def test_model_converted_for_servers_loads(tmp_path: Path) -> None:
    stored = unpack("0.4", tmp_path, "served")
    folder = str(stored / "served")
    for code in (folder, "pipeline"):  # as SGLang and vLLM-Omni load it
        pipeline = DiffusionPipeline.from_pretrained(
            folder, trust_remote_code=True, custom_pipeline=code
        )
        motion = [[0, "a frog falls"], [2, "a frog moves up"]]
        assert len(generate(pipeline, "a frog", motion_prompt=motion, num_frames=4)) == 4
    succeed(stored, "generate 'a frog falls' --model served")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.3", "0.4"])
def test_vocabulary_is_read_and_saved_again(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path, "runs/model")
    DemoPipeline.from_pretrained(stored / "runs/model/final").save_pretrained(stored / "saved")
    old, new = (
        json.loads(succeed(stored, f"info --model {model} --json").stdout)["words"]
        for model in ("runs/model/final", "saved")
    )
    assert old == new
    assert "ghost" in old
    assert "dog" not in old


@pytest.mark.slow
def test_speed_calibration_is_read(tmp_path: Path) -> None:
    folder = unpack("0.4", tmp_path, "runs/model") / "runs/model/final"
    speeds = DemoPipeline.from_pretrained(folder).speed_calibration
    assert speeds.speed_to_knob("0.5px", side=16, fps=8) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "model", "name"),
    [
        ("0.3", "runs/model/final", "hop"),
        ("0.4", "runs/model/final", "hop"),
        ("0.6", "runs/scratch/final", "turn"),
    ],
)
def test_motion_token_loads_in_python(release, model, name, tmp_path) -> None:
    stored = unpack(release, tmp_path, model, f"{name}.safetensors")
    pipeline = DemoPipeline.from_pretrained(stored / model)
    pipeline.load_motion_token(stored / f"{name}.safetensors")
    assert generate(pipeline, "a car", motion_prompt=f"<{name}>").shape == (4, 16, 16, 3)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.3", "0.4"])
def test_lora_without_a_recorded_base_finds_its_built_in_model(release, tmp_path) -> None:
    stored = unpack(release, tmp_path, "runs/for-sprites")
    succeed(stored, "generate 'a frog falls' --lora runs/for-sprites/final --steps 1 --frames 2")
    assert read_manifest(stored / "outputs")[0]["model"] == "sprites"


def test_lora_reports_its_training(tmp_path: Path) -> None:
    stored = unpack("0.29", tmp_path, "runs/finished")
    lora = json.loads(succeed(stored, "info --lora runs/finished/final --json").stdout)["lora"]
    expected = {"base": "model", "step": 4, "frames": 4, "height": 16, "width": 16, "fps": 8}
    assert lora.items() >= expected.items()


@pytest.mark.slow
def test_distilled_model_generates_with_only_its_own_folder(tmp_path: Path) -> None:
    stored = unpack("0.29", tmp_path, "runs/distilled/final", "outputs-distilled")
    record = read_manifest(stored / "outputs-distilled")[0]
    pipeline = DemoPipeline.from_pretrained(stored / "runs/distilled/final")
    frames = generate(pipeline, record["prompt"], record["seed"], num_frames=4)
    assert is_same(frames, read_frames(stored / "outputs-distilled" / record["file"]))


@pytest.mark.slow
def test_model_properties_set_the_defaults_of_a_lora_run(tmp_path: Path) -> None:
    stored = unpack("0.29", tmp_path, "model", "clips", "properties.json")
    (stored / "properties.json").rename(stored / "model/properties.json")
    succeed(stored, "train --clips clips --name new --model model --steps 1 tensorboard=null")
    config = yaml.safe_load((stored / "runs/new/effective_config.yaml").read_bytes())
    assert (config["lr"], config["timestep_shift"], config["p_zero"]) == (0.007, 4, 0)


@pytest.mark.slow
@pytest.mark.parametrize("out", ["outputs-lora", "outputs-token", "outputs-former"])
def test_lora_token_and_model_name_select_the_same_weights(out: str, tmp_path: Path) -> None:
    stored = unpack("0.7", tmp_path)
    (before,) = read_manifest(stored / out)
    shutil.rmtree(stored / out)
    succeed(stored, *(line for line in read_lines(stored / "commands.txt") if line.endswith(out)))
    assert read_manifest(stored / out)[0]["model_hash"] == before["model_hash"]


@pytest.mark.slow
@pytest.mark.parametrize("step", [2, 4], ids=["pruned", "complete"])
def test_checkpoint_loads_as_lora(step: int, tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path, "runs/model", "runs/my-motion")
    checkpoint = stored / f"runs/my-motion/checkpoints/{step:08d}"
    DemoPipeline.from_pretrained(stored / "runs/model/final").load_lora_weights(checkpoint)
    succeed(stored, "generate 'a dog runs' --model runs/model/final --lora", checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lora-layers", "lora-bin", "lora-dora"])
def test_lora_from_save_lora_weights_loads_in_python(name: str, tmp_path: Path) -> None:
    stored = unpack("0.8", tmp_path, "model", name)
    pipeline = DemoPipeline.from_pretrained(stored / "model")
    plain = generate(pipeline)
    pipeline.load_lora_weights(stored / name)
    assert not is_same(generate(pipeline), plain)


@pytest.mark.slow
def test_three_layouts_of_a_text_encoder_lora_have_the_same_effect(tmp_path: Path) -> None:
    stored = unpack("0.10", tmp_path, "model", "loras")
    layer, file = "encoder.layers.0.mlp.fc2", stored / "loras/diffusers.safetensors"
    tensors = load(file.read_bytes())
    up, down = (tensors[f"text_encoder.text_model.{layer}.lora_{x}.weight"] for x in "BA")
    pipeline = DemoPipeline.from_pretrained(stored / "model")
    assert pipeline.lora_state_dict(file).keys() == tensors.keys()
    plain, videos = generate(pipeline), []
    before = pipeline.content_encoder.get_submodule(layer).weight.clone()
    for name in ("diffusers", "kohya", "saved"):
        pipeline.load_lora_weights(file.with_stem(name), adapter_name=name)
        videos.append(generate(pipeline))
        pipeline.fuse_lora()
        fused = pipeline.content_encoder.get_submodule(layer).weight
        assert torch.allclose(fused, before + up @ down, atol=1e-4), name
        pipeline.disable_lora()
        pipeline.delete_adapters(name)
        assert is_same(generate(pipeline), plain), name
    assert all(is_same(video, videos[0]) and not is_same(video, plain) for video in videos)


@pytest.mark.slow
def test_lora_converts_to_the_same_files_for_other_tools(tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path, "modelscope-adapter.safetensors", "converted")
    succeed(stored, "convert modelscope-adapter.safetensors new")
    for name in ("adapter_model.safetensors", "comfyui.safetensors"):
        assert_same_tensors(stored / "new" / name, stored / "converted" / name)
    assert read_json(stored / "new/adapter_config.json")["peft_type"] == "LORA"


@pytest.mark.slow
def test_checkpoint_converts_to_the_same_weights_after_its_base_has_moved(tmp_path: Path) -> None:
    stored = unpack("0.6", tmp_path, "runs/full", "runs/scratch/final", "converted")
    (stored / "runs/scratch/final").rename(stored / "moved")
    succeed(stored, "convert runs/full/checkpoints/00000002 new --base moved")
    name = "unet/diffusion_pytorch_model.safetensors"
    assert_same_tensors(stored / "new" / name, stored / "converted" / name)


@pytest.mark.slow
def test_unfinished_run_is_a_model(tmp_path: Path) -> None:
    stored = unpack("0.6", tmp_path, "runs/halfway")
    assert succeed(stored, "generate 'a man flies' --model runs/halfway/base").stdout


@pytest.mark.slow
def test_distilled_model_of_a_local_base_generates(tmp_path: Path) -> None:
    pipeline = DemoPipeline.from_pretrained(unpack("0.4", tmp_path) / "runs/student/final")
    assert generate(pipeline, "a frog falls", num_frames=2).shape == (2, 16, 16, 3)


@pytest.mark.parametrize(
    ("release", "base"),
    [
        ("0.7", None),  # the path of another installation
        slow("0.7", r"C:\Python\Lib\site-packages\demo_t2v\assets\tiny\model"),
        slow("0.7", str(PACKAGE / "assets/tiny/model")),  # after an upgrade in place
        slow("0.8", None),  # a path relative to the package
    ],
    ids=["moved", "windows", "in place", "relative"],
)
def test_distilled_model_finds_its_built_in_base(release, base, tmp_path) -> None:
    stored = unpack(release, tmp_path, "runs/distilled")
    folder = stored / "runs/distilled/final"
    if base:
        index = folder / "model_index.json"
        write_json(index, read_json(index) | {"base_model": base})
    pipeline, tiny = map(DemoPipeline.from_pretrained, (folder, "tiny-0.7"))
    assert have_same_weights(pipeline.motion_encoder, tiny.motion_encoder)
    assert not have_same_weights(pipeline.unet, tiny.unet)
    assert generate(pipeline, "a dog runs", num_frames=2).shape == (2, 128, 128, 3)
    # The base also determines the synthetic dataset.
    command = "evaluate synthetic --trained 2 --held-out 1 --write-prompts"
    succeed(stored, command, "inferred.csv", "--model", folder)
    succeed(stored, command, "toys.csv", "--dataset", "toys")
    assert read_lines(stored / "inferred.csv") == read_lines(stored / "toys.csv")


@pytest.mark.slow
def test_distilled_model_is_refused_if_its_base_has_changed(tmp_path: Path) -> None:
    stored = copy_files("0.24", tmp_path)
    base = shutil.copytree(PACKAGE / "assets/sprites/model", stored / "teacher")
    write_lora_config(
        stored,
        base="teacher",
        lora={"target": "network", "rank": 1},
        distillation={"solver_steps": 1, "p_other_motion": 0},
    )
    succeed(stored, "train --config train.yaml num_inference_steps=1 guidance_scale=1 p_zero=0")
    index = read_json(locate("0.24", "model_index.json")) | {"base_model": str(base)}
    write_json(stored / "run/final/model_index.json", index)
    command = "generate 'a frog falls' --model run/final --frames 2 --height 32 --width 32 --out"
    assert base.name not in succeed(stored, command, "before").stderr
    (file,) = (base / "unet").glob("*.safetensors")
    changed = {name: tensor + 0.01 for name, tensor in load(file.read_bytes()).items()}
    (stored / "changed.safetensors").write_bytes(save(changed, {"format": "pt"}))
    (stored / "changed.safetensors").replace(file)
    in_process.assert_refused(stored, "have changed", *shlex.split(command), "after")
