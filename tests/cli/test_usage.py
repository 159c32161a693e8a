"""Tests that invalid input gives a one-line error and exit code 2, and creates no folder."""

import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from demo_t2v.cli import app
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.core.shell import join_command
from demo_t2v.inference.outputs import read_manifest
from helpers import in_process
from helpers.program import assert_one_line
from helpers.systems import IS_WINDOWS, needs_deepspeed, needs_symlinks

CLIP = "task: clip\nlog_dir: run\nnum_steps: 1\nbatch_size: 2\nlr: 1e-3\ntensorboard: off\n"
DENOISER = (
    "task: denoiser\nlog_dir: run\nnum_steps: 1\nbatch_size: 2\nlr: 1e-3\ntensorboard: off\n"
    "num_frames: 4\nresolution: 32\ntext_motion_weight: 0\nregularization_weight: 0\n"
    "autoencoder: model\nclip: model\ntrain_dataset: {type: sprites, clips: 4}\n"
    "model: {block_out_channels: [4, 4], attention: [on, on], layers_per_block: 1, "
    "cross_attention_dim: 24, attention_head_dim: 4, num_input_heads: 1, norm_num_groups: 2}\n"
)

TOO_LONG = "Windows limits paths to 260" if IS_WINDOWS else "File name too long"


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory, tiny_folder: Path) -> Path:
    """A folder with a model, training runs, various invalid files and broken symlinks."""
    folder = tmp_path_factory.mktemp("newcomer")
    shutil.copytree(tiny_folder, folder / "model")
    (folder / "dir").mkdir()
    (folder / "run/final").mkdir(parents=True)
    (folder / "run/final/model_index.json").touch()
    (folder / "adapted/final").mkdir(parents=True)
    (folder / "adapted/final/pytorch_lora_weights.safetensors").touch()
    (folder / "text").write_text("hello\n")
    (folder / "cat.jpg").touch()
    (folder / "deep").write_text("[" * 100_000)
    for extension in ("jsonl", "parquet", "json"):
        (folder / f"dir.{extension}").mkdir()
        shutil.copy(folder / "deep", folder / f"deep.{extension}")
        (folder / f"empty.{extension}").touch()
    (folder / "ids.csv").write_text("videoid,name\na,b\n")
    (folder / "my two.csv").write_text("id,prompt\n1,a car\n2,a fish\n")
    (folder / "prompt.yaml").write_text("prompt: a car\n")
    (folder / "none.csv").write_text("id,prompt\n")
    (folder / "late.csv").write_text("id,motion,prompt\nx,0: rises; 9: falls,a car\n")
    (folder / "zero.csv").write_text("id,motion,prompt\nx,falls:0 + rises:0,a car\n")
    (folder / "clip.yaml").write_text(CLIP)
    (folder / "denoiser.yaml").write_text(DENOISER)
    (folder / "lost").symlink_to("gone")
    shutil.copytree(tiny_folder, folder / "broken")
    weights = folder / "broken/unet/diffusion_pytorch_model.safetensors"
    weights.unlink()
    weights.symlink_to("gone")
    return folder


@pytest.fixture
def folder(files: Path) -> Iterator[Path]:
    yield files
    shutil.rmtree(files / "outputs", ignore_errors=True)  # in case a run unexpectedly succeeded


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("generate --seed x", "Invalid value for '--seed': "),
        ("generate --nonsense", "No such option: --nonsense"),
        ("generat a", "'generat' ... 'generate'"),
        ("generate --seedd 3", "--seedd ... --seed,"),
        ("data sprites --out x", "--clips ... demo-t2v data sprites --help"),
        ("data nonsense", "nonsense ... demo-t2v data --help"),
        ("'a car'", "'a car' ... demo-t2v generate"),
        ("generate a --resolution 64", "--resolution ... --height ... --width"),
        ("generate a --duration 2", "--duration ... --frames ... --fps"),
        ("generate a --prompt b", "'a' ... 'b' ... quotes"),
        ("train --config clip.yaml --seed 1", "--seed ... seed=VALUE"),
        ("web --port 99999", "Invalid value for '--port': "),
        ("web --model nowhere", "'nowhere' was not found"),
        ("web --device xla --model nowhere", "Device xla is not available"),
        ("web --auth ada", "`--auth` must be USER:PASSWORD"),
        ("web --auth :x", "`--auth` must be USER:PASSWORD"),
        ("web --host ::1 --port 0", "Use a different `--host`"),
        ("web --lora nowhere.safetensors", "Could not find the LoRA nowhere.safetensors"),
        ("convert a b --dtype int8", "--dtype ... int8 ... float16"),
        ("convert a b c", "(c) ... quotes ... demo-t2v convert"),
        ("card", "Missing argument "),
        ("card text", "text/model_index.json is missing"),
        ("card model --scores deep.json", "deep.json ... nested"),
        ("info --model nowhere", "'nowhere' was not found"),
        ("info --height 0", "height ... 8 ... got 0"),
        ("info --device gpu", "device ... cuda:1"),
        ("info --device xla", "Device xla is not available"),
        ("generate", "No prompt given"),
        ("generate ''", "prompt is empty"),
        ("generate 'prompt=a=b c' --model none", "'none' was not found"),
        ("generate 'E=mc2 on a board' --model none", "'none' was not found"),
        ("generate a 'motion_promt=falls down'", "motion_promt ... motion_prompt"),
        ("generate E=mc2", "key E ... prompt, "),
        ("generate 'prompt=a' b", "'a' ... 'b' ... quotes"),
        ("generate 'a frog' 'a car'", "'a frog' ... 'a car' ... --prompts"),
        ("generate --config prompt.yaml --model none", "'none' was not found"),
        ("generate --config prompt.yaml --prompts no.csv", "Cannot read prompts from no.csv"),
        ("generate --prompts 'my two.csv' batch-size=0", "batch-size ... greater"),
        ("generate +seed=7", "+seed ... seed?"),
        ("generate 'a bell swings' --speed 3px", "3px ... travel"),
        ("generate --prompts 'my two.csv' --repeat 1000000", "1,000,000 ... --repeat"),
        ("generate a --negative=~/x --speed 2", "Invalid speed '2'"),
        (f"generate '{'a car ' * 2000}'", "11,999 ... 10,000"),
        ("generate a car", "'a' and 'car'"),
        ("generate \N{LEFT DOUBLE QUOTATION MARK}a car", "starts with a curly quote"),
        ("generate a \N{EN DASH}steps 4", "dash ... --steps"),
        (
            "generate 'my two.csv'",
            f"Run `demo-t2v generate --prompts {join_command(['my two.csv'])}`",
        ),
        ("generate clip.yaml", "Run `demo-t2v generate --config clip.yaml`"),
        ("generate cat.jpg", "cat.jpg ... not a prompt"),
        ("generate tow.CSV", "tow.CSV ... --prompts"),
        ("generate a --prompts none.csv", "a prompt ... none.csv"),
        ("generate --config clip.yaml", "clip.yaml ... demo-t2v train"),
        ("generate a --scheduler ddim --steps 220", "DDIM ... 220"),
        ("generate a --model sprites-base --motion-guidance 2", "has no motion branch"),
        ("generate a --model sprites-base --motion-prompt falls", "sprites-base ... motion branch"),
        (f"generate {'b' * 200} --model none", "'none' was not found"),
        ("generate a --model dir", "'dir' ... model_index.json"),
        ("generate a --model run", "run/final/model_index.json ... valid"),
        ("generate a --model adapted/final", ".safetensors ... empty"),
        ("generate a --lora adapted", "final/pytorch_lora_weights.safetensors cannot be loaded"),
        ("generate a --model model --height 34", "height ... 32 or 48 ... 34"),
        ("generate a --model model --out text", "text: ... a file"),
        ("generate a --model model --device xla", "Device xla is not available"),
        ("generate a --model model --format gif --fps 90", "GIF supports at most 50"),
        ("generate a --frames 1026", "--frames ... 1025"),
        ("generate a --window-frames 0", "--window-frames ... got 0"),
        ("generate a --window-stride 0", "--window-stride ... got 0"),
        ("generate a --model model --window-stride 5", "4 frames ... got 5"),
        ("generate a --window-frames 3 --window-stride 4", "3 frames ... got 4"),
        ("generate a --model model --speed 1x", "speed.json ... --speed"),
        ("generate 'a frog' --speed 9x", "9x ... range"),
        ("generate a --speed 2", "speed '2' ... slow"),
        ("generate a --motion '1: b; 2: c'", "frame 0 ... frame 1"),
        ("generate a --motion-prompt '0: b; 99: c'", "timeline ... frame 99"),
        ("generate a --motion '0: b' --motion-prompt c", "--motion  ... --motion-prompt"),
        ("generate a --motion '0: b:nan + c:1'", "blend ... nan ... 'b'"),
        ("generate a --motion-prompt 'b:x + c:1'", "blend ... 'b:x'"),
        ("generate a --motion-crossfade -1", "--motion-crossfade ... -1"),
        ("generate a --motion-crossfade nan", "--motion-crossfade ... finite"),
        ("generate --model model --prompts late.csv", "id 'x' ... frame 9"),
        ("generate --prompts zero.csv", "id 'x' ... weights"),
        ("generate --prompts deep.jsonl", "deep.jsonl ... nested"),
        ("generate --prompts none.parquet", "none.parquet ... No such file"),
        ("generate --prompts dir.parquet", "dir.parquet ... directory"),
        ("generate --prompts empty.parquet", "empty.parquet ... `prompt`"),
        (f"generate --prompts {'a' * 300}", TOO_LONG),
        (f"generate a --model model --out {'a' * 300}", TOO_LONG),
        (f"generate a --model {'a' * 300}", "was not found" if IS_WINDOWS else TOO_LONG),
        (
            f"generate a --model model --lora {'a' * 300}.safetensors",
            "Could not find the LoRA" if IS_WINDOWS else TOO_LONG,
        ),
        (f"evaluate sprites --out {'a' * 300}", TOO_LONG),
        (f"train --config clip.yaml log_dir={'a' * 300}", TOO_LONG),
        pytest.param(
            "generate car deepspeed_config=deep.json",
            "deep.json ... nested",
            marks=needs_deepspeed,
        ),
        ("grid --content a --content b.csv --motion falls", "--content b.csv ... prompt file"),
        ("grid --content none.csv --motion falls", "none.csv contains no prompts"),
        ("grid --content no.csv --motion falls", "Cannot read prompts from no.csv"),
        ("grid --content ' ' --motion falls", "--content 1 is empty"),
        ("grid --content a --motion falls --motion ''", "--motion 2 is empty"),
        ("grid --content a", "Missing option '--motion'"),
        ("grid --content a --motion '0: b; 99: c'", "row 1, column 1 ... frame 99"),
        ("grid --content a --motion falls motion_prompt=b", "must be passed with --motion"),
        ("grid --content a --motion falls --out memory://grid", "needs a local output folder"),
        ("grid --content a --motion falls --model sprites-base", "has no motion branch"),
        ("data shards --csv ids.csv --videos dir --out new --megabytes -1", "positive, but got -1"),
        (
            "data shards --csv ids.csv --videos dir --out new --megabytes nan",
            "positive, but got nan",
        ),
        ("evaluate sprites --out dir", "dir is a folder"),
        ("evaluate sprites --model nowhere", "'nowhere' was not found"),
        ("evaluate sprites --model model --base nowhere", "'nowhere' was not found"),
        ("evaluate sensitivity --clip dir", "dir/config.json is missing"),
        ("evaluate sensitivity --words none.yaml", "none.yaml"),
        ("evaluate sensitivity --plot s.jpg", "--plot ... .png ... s.jpg"),
        ("evaluate sensitivity --out dir", "dir is a folder"),
        ("train --config clip.yaml", "`model.text_config.max_position_embeddings` is required"),
        ("train --config clip.yaml model={text_config:3}", "Add a space after the colon"),
        ("train --config clip.yaml 'model={text_config: 3}'", "text_config.max_position_embedding"),
        ("train --config clip.yaml text=dir", "`text` from dir: content_encoder/config.json is"),
        ("train --config clip.yaml teacher=a", "unknown key teacher; expected one of:"),
        ("train --config denoiser.yaml log_dir=text", "because a file exists at that path"),
        (
            "train --config denoiser.yaml autoencoder=no",
            "`autoencoder` from no: vae/config.json is",
        ),
        (
            "train --config denoiser.yaml clip=text",
            "`clip` from text: content_encoder/config.json is",
        ),
        ("train --config denoiser.yaml base=dir", "`base` from dir: unet/config.json is"),
        ("train --config denoiser.yaml model.layers=3", "unexpected keyword argument 'layers'"),
        ("train --config denoiser.yaml model.layers_per_block=x", "Invalid `model` config"),
        ("train --config denoiser.yaml model.cross_attention_dim=8", "hidden size (24)"),
        ("train --config denoiser.yaml resolution=30", "`resolution` ... 30"),
    ],
    ids=lambda value: value[:60],
)
def test_an_error_is_one_line(folder: Path, words: str, line: str) -> None:
    """The error contains each part of `line`, whose parts are separated by three dots."""
    before = {*folder.rglob("*")}
    assert_one_line(in_process.run(folder, *shlex.split(words)), 2, *line.split(" ... "))
    assert {*folder.rglob("*")} == before


def test_missing_option_value_is_reported(folder: Path) -> None:
    """Typer provides no context for this error, so the message cannot point to `--help`."""
    done = in_process.run(folder, "generate", "--seed")
    assert_one_line(done, 2, "--seed")


@needs_symlinks
@pytest.mark.parametrize(
    "words",
    [
        "generate a --model model --out lost",
        "generate a --model model --out lost/a",
        "generate a --model lost",
        "generate --prompts lost --model model",
        "generate --config lost",
        "generate a --model broken",
        "info --model lost",
        "evaluate sprites --model model --out lost/a.json",
        "data sprites --clips 1 --out lost",
        "data shards --csv lost --videos . --out new",
        "train --config lost",
    ],
)
def test_broken_links(folder: Path, words: str) -> None:
    in_process.assert_refused(folder, "(its target gone does not exist)", *words.split())


def test_flag_aliases_are_accepted(folder: Path) -> None:
    """Covers diffusers names, official names and config keys."""
    words = "--prompt 'x = a car' --model model --num-frames 2 --num_inference_steps 1"
    words += " --cfg-scale 2 --negative_prompt b --output-dir other --format GIF --decoder_bs 1"
    done = in_process.run(folder, "generate", *shlex.split(words), "-q")
    assert done.stdout == "other/1-x-a-car-0.gif\n", done.stderr
    assert "1 generated" not in done.stderr
    (entry,) = read_manifest(folder / "other").values()
    assert entry["prompt"] == "x = a car"
    used = {"num_frames": 2, "num_inference_steps": 1, "guidance_scale": 2, "negative_prompt": "b"}
    assert entry["settings"].items() >= used.items()


def test_no_flag_is_shadowed_by_an_alias() -> None:
    def check(command: Any) -> None:
        for parameter in command.params:
            for name in (flag.lstrip("-") for flag in parameter.opts if flag[0] == "-"):
                assert normalize_flag(name) == name
        for subcommand in getattr(command, "commands", {}).values():
            check(subcommand)

    check(typer.main.get_command(app))


def test_help_and_version(folder: Path) -> None:
    done = in_process.run(folder)
    assert done.returncode == 2
    assert "Usage: " in done.stdout + done.stderr
    assert in_process.run(folder, "--version").stdout.startswith("demo-t2v ")
    shown = in_process.run(folder, "generate", "--help").stdout
    assert "--prompts list.csv" in shown  # an example
    assert "<bool>" not in shown
    for command, flag in (("generate", "-h"), ("train", "--help"), ("evaluate", "--help")):
        done = in_process.run(folder, command, flag)
        assert done.returncode == 0
        assert f" {command} [" in done.stdout
