"""Identifying the base model of a LoRA or motion token, and resolving the name `tiny`."""

import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.base_model import (
    CUSTOM,
    METADATA_KEY,
    find_built_in_base,
    get_base_model_name,
    identify_built_in_model,
    read_base_model,
)
from demo_t2v.loaders.built_in import BUILT_IN, get_built_in_folder
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.motion_tokens import MotionToken, encode_empty_prompt
from demo_t2v.loaders.upgrades import read_empty_prompt_embedding
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process

MODELS = ("tiny", "toys", "sprites", "sprites-base")


@pytest.fixture(scope="module")
def pipelines() -> dict[str, DemoPipeline]:
    return {name: DemoPipeline.from_pretrained(name) for name in MODELS}


def copy_with_base(file: Path, copy: Path, base: str | None) -> None:
    """Copy a safetensors file with another recorded base, or with none as before version 0.6."""
    with safe_open(file, "pt") as stored:
        metadata = stored.metadata()
    del metadata[METADATA_KEY]
    save_file(load_file(file), copy, metadata | ({METADATA_KEY: base} if base else {}))


@pytest.fixture(scope="module")
def files(pipelines: dict[str, DemoPipeline], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a LoRA folder `NAME`, and `NAME.old`, `NAME.token` and `NAME.old-token` per model."""
    folder = tmp_path_factory.mktemp("bases")
    for name, pipeline in pipelines.items():
        add_lora(pipeline.unet, pipeline.motion_encoder, "all", rank=1)
        pipeline.save_lora_weights(folder / name)
        pipeline.unload_lora_weights()
        copy_with_base(folder / name / LORA_WEIGHTS, folder / f"{name}.old", None)
        if pipeline.motion_encoder is not None:
            token = MotionToken(
                "hop", torch.ones(2, 128), encode_empty_prompt(pipeline.make_text_conditioner())
            )
            token.save(folder / f"{name}.old-token")
            replace(token, base_model=get_base_model_name(pipeline.unet)).save(
                folder / f"{name}.token"
            )
    copy_with_base(folder / "toys" / LORA_WEIGHTS, folder / "custom", CUSTOM)
    return folder


@pytest.mark.parametrize(
    ("file", "base"),
    [
        *((name, name) for name in MODELS),
        (f"tiny/{LORA_WEIGHTS}", "tiny"),
        ("tiny.old", "toys"),
        ("toys.old", "toys"),
        ("sprites.old", "sprites"),
        ("sprites-base.old", "sprites-base"),
        ("tiny.token", "tiny"),
        ("toys.old-token", "toys"),
        ("sprites.old-token", "sprites"),
        ("custom", None),
        ("missing", None),
        (".", None),
    ],
)
def test_base_is_read_or_inferred(files: Path, file: str, base: str | None) -> None:
    assert find_built_in_base(files / file) == base


def test_base_is_inferred_from_peft_and_kohya_keys(files: Path, tmp_path: Path) -> None:
    tensors = load_file(files / "toys.old")
    unet = {key[5:]: value for key, value in tensors.items() if key.startswith("unet.")}
    peft = {f"base_model.model.{key}": value for key, value in unet.items()}
    save_file(peft, tmp_path / "adapter_model.safetensors")
    kohya = {}
    for key, value in unet.items():
        layer, _, matrix = key.partition(".lora_")
        suffix = "down" if matrix.startswith("A") else "up"
        kohya[f"lora_unet_{layer.replace('.', '_')}.lora_{suffix}.weight"] = value
    save_file(kohya, tmp_path / "kohya")
    assert find_built_in_base(tmp_path) == find_built_in_base(tmp_path / "kohya") == "toys"


def test_unreadable_and_unrelated_files_have_no_base(tmp_path: Path) -> None:
    file = tmp_path / "file"
    for content in (b"", b"not safetensors", b"\x02" + bytes(7) + b"[]"):
        file.write_bytes(content)
        assert find_built_in_base(file) is None
    save_file({"unet.conv_in.lora_A.weight": torch.zeros(1, 3)}, file)
    assert find_built_in_base(file) is None
    for state in (torch.ones(128), torch.zeros(128), torch.ones(24)):
        MotionToken("hop", torch.ones(1, len(state)), state).save(file)
        assert find_built_in_base(file) is None


def test_reading_the_base_does_not_import_torch(files: Path) -> None:
    code = (
        "import sys, pathlib; from demo_t2v.loaders.base_model import find_built_in_base; "
        "print(*(find_built_in_base(pathlib.Path(p)) for p in sys.argv[1:]), "
        "'torch' in sys.modules)"
    )
    command = [sys.executable, "-c", code, files / "toys.old", files / "sprites.old-token"]
    assert subprocess.check_output(command, text=True) == "toys sprites False\n"


@pytest.mark.parametrize("name", ["toys", "sprites"])
def test_stored_null_states_match_the_weights(
    pipelines: dict[str, DemoPipeline], name: str
) -> None:
    expected = encode_empty_prompt(pipelines[name].make_text_conditioner())
    torch.testing.assert_close(
        torch.tensor(read_empty_prompt_embedding(name)), expected, atol=2e-3, rtol=0
    )


def load(pipeline: DemoPipeline, file: Path) -> None:
    """Load a LoRA or motion token and unload it again."""
    if file.name.endswith("token"):
        pipeline.load_motion_token(file)
        pipeline.unload_motion_tokens()
    else:
        pipeline.load_lora_weights(file)
        pipeline.unload_lora_weights()


@pytest.mark.parametrize(
    ("file", "model", "message"),
    [
        (
            "sprites",
            "tiny",
            "`sprites` .*`tiny`.*`--model sprites`",
        ),
        (
            "toys.old",
            "sprites",
            "`toys` .*`sprites`.*`--model toys`",
        ),
        ("custom", "sprites", "custom .*`--model`"),
        ("tiny.token", "sprites", "token was trained on `tiny` .* Use `--model tiny`"),
        ("sprites.old-token", "tiny", "token was trained on `sprites` .* Use `--model sprites`"),
    ],
)
def test_mismatch_error_names_the_base_and_the_fix(
    pipelines: dict[str, DemoPipeline], files: Path, file: str, model: str, message: str
) -> None:
    with pytest.raises(UserError, match=message):
        load(pipelines[model], files / file)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "model", "fix"),
    [
        ("toys", "tiny", "`--model toys`"),
        ("toys.old", "tiny", "`--model toys`"),
        ("custom", "tiny", "Pass its base model"),
        ("tiny.token", "toys", "`--model tiny`"),
        ("toys.old-token", "tiny", "`--model toys`"),
        ("tiny", "tiny", None),
        ("toys.old", "toys", None),
        ("tiny.token", "tiny", None),
    ],
)
def test_other_base_with_the_same_shapes_warns(
    pipelines: dict[str, DemoPipeline],
    files: Path,
    caplog: pytest.LogCaptureFixture,
    file: str,
    model: str,
    fix: str | None,
) -> None:
    load(pipelines[model], files / file)
    warnings = [message for message in caplog.messages if "was trained on" in message]
    assert [str(fix) in message for message in warnings] == ([True] if fix else [])


def test_cached_training_copy_keeps_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert identify_built_in_model(resolve("sprites-fast", to_train=True).folder) == "sprites-fast"


def test_local_model_folder_named_tiny_takes_precedence(
    flat_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("tiny").mkdir()  # not a model folder, for example an output folder
    assert resolve("tiny").folder == get_built_in_folder("tiny") == BUILT_IN["tiny"]
    assert get_base_model_name(DemoPipeline.from_pretrained("tiny").unet) == "tiny"

    shutil.copytree(flat_folder, "tiny", dirs_exist_ok=True)
    assert get_built_in_folder("tiny") is None
    assert resolve("tiny").folder == Path("tiny")
    pipeline = DemoPipeline.from_pretrained("tiny")
    assert get_base_model_name(pipeline.unet) == CUSTOM
    expected = resolve(str(flat_folder)).denoiser["block_out_channels"]
    assert list(pipeline.unet.config.block_out_channels) == expected


def test_cli_uses_local_model_folder_named_tiny(flat_folder: Path, tmp_path: Path) -> None:
    shutil.copytree(flat_folder, tmp_path / "tiny")
    options = ("--model", "tiny", "--steps", 1, "--format", "png", "--out", "out")
    done = in_process.run(tmp_path, "generate", "a dog runs", *options)
    assert done.returncode == 0, done.stderr
    assert resolve(str(flat_folder)).fingerprint in (tmp_path / "out/manifest.jsonl").read_text(
        "utf-8"
    )


def test_base_of_layers_saved_by_the_class_is_not_guessed(tmp_path: Path) -> None:
    """`tiny` and `toys` have layers of the same shape."""
    width = DemoUNet.load_config(BUILT_IN["toys"] / "unet")["block_out_channels"][0]
    DemoPipeline.save_lora_weights(tmp_path, {"conv_in.lora_B.weight": torch.ones(width, 1, 1, 1)})
    assert read_base_model(tmp_path) is None
