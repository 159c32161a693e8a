"""`make parity WEIGHTS=...`, with a stand-in for the official code."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from filelock import FileLock
from PIL import Image

from check_device import parse_options as parse_like_generate
from demo_t2v.weights.convert.files import OfficialFiles
from helpers.program import COMMAND, PYTHON, ROOT, build_python_path
from helpers.released_checkout import write_models
from helpers.shallow_layout import use_shallow_unet
from helpers.systems import needs_posix
from parity import check_clone, check_inputs, compare_weights
from parity.check_inputs import OUT

pytestmark = needs_posix("make")

FILES = (
    "demo/demo.pth",
    "modelscopet2v/VQGAN_autoencoder.pth",
    "modelscopet2v/open_clip_pytorch_model.bin",
    "demo/motion_encoder.pth",
)
LOADER = "load unet with missing key: [] and unexpected key: ['text_reweight']"
FRAMES = np.full((4, 8, 10, 3), 100, np.uint8)


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    """Enter a folder with stubs of the official code in `clone` and of the weights in `models`."""
    monkeypatch.chdir(tmp_path)
    for name in check_clone.FILES:
        Path("clone", name).parent.mkdir(parents=True, exist_ok=True)
        Path("clone", name).write_text("a = 1", "utf-8")
    for name in FILES:
        Path("models", name).parent.mkdir(parents=True, exist_ok=True)
        torch.save({"middle_block.4.bias": torch.zeros(100)}, Path("models", name))


def make_parity(*variables):
    """Run make with an interpreter that has no packages, and with the installation disabled."""
    here = Path.cwd()
    command = ["make", "--jobs=2", "parity", f"OFFICIAL={here}/clone", f"VENV={here}/venv"]
    command += [f"PYTHON={sys.executable} -S", "MAKE=echo installing; false", *variables]
    environment = os.environ | {"HOME": str(here), "ARGS": "", "MAKEFLAGS": ""}  # of `make test`
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    lines = [line for line in done.stderr.splitlines() if line.startswith(("Error", "Traceback"))]
    return SimpleNamespace(errors=lines, installs="installing" in done.stdout, stderr=done.stderr)


def test_folder_with_tilde_and_spaces_reaches_the_installation():
    Path("models").rename("it's my, weights")
    done = make_parity("WEIGHTS=~/it's my, weights", "ARGS=--max-memory '8 GB'")
    assert (done.errors, done.installs) == ([], True)


@pytest.mark.parametrize(
    ("variables", "problem"),
    [
        (["WEIGHTS="], "WEIGHTS is empty"),
        (["WEIGHTS=~/none"], "has no demo/demo.pth"),
        (["WEIGHTS=~/models/demo/demo.pth"], "must be a folder"),
        (["WEIGHTS=~/models", "ARGS=--steps 8"], "cannot contain '--steps'"),
    ],
)
def test_make_refuses_bad_input_before_installing(variables, problem):
    done = make_parity(*variables)
    (line,) = done.errors
    assert problem in line
    assert not done.installs
    assert "Error 2" in done.stderr


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        (None, "has no"),
        (lambda _: b"", "is empty"),
        (lambda data: data[:-100], "is truncated"),
        (lambda data: bytes(len(data)), "is not a PyTorch checkpoint"),
        (lambda _: b"version https://git-lfs.github.com/spec/v1\n", "is a Git LFS pointer"),
    ],
    ids=["missing", "empty", "partial", "preallocated", "lfs"],
)
def test_missing_partial_or_lfs_file_is_refused(name, damage, problem, capsys):
    file = Path("models", name)
    if damage:
        file.write_bytes(damage(file.read_bytes()))
    else:
        file.unlink()
    assert check_inputs.main("models") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert name in line
    assert problem in line
    assert line.endswith(f"`demo-t2v download --to {Path.cwd()}/models`.")


@pytest.mark.parametrize(
    ("demo", "base", "weights"),
    [
        ("demo", "modelscopet2v", "new"),
        ("demo", "modelscopet2v", "new/demo"),
        ("DEMO", "modelscope-damo-text-to-video-synthesis", "new"),
        (".", ".", "new"),
    ],
)
def test_official_side_gets_the_files_that_generate_loads(demo, base, weights):
    for name in FILES:
        folder = Path("new", demo if name.startswith("demo/") else base)
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(Path("models", name), folder)
    files = check_inputs.find_weights(weights)
    expected = OfficialFiles.find(files[FILES[0]])
    assert len(files) == 4
    assert all(files[name].samefile(file) for name, file in zip(FILES, expected, strict=True))


@pytest.mark.parametrize(
    "arguments",
    [
        "--steps 8",
        "--steps=8",
        "--device cpu num_inference_steps=8",
        "--config mine.yaml",
        "--seed 1",
        "--cache deep",
        "--model sprites",
        "-o elsewhere",
        "'a dog runs'",
        "device cuda",
        "--device",
        "--device --steps=8",
        "--device 'cuda",
    ],
)
def test_args_other_than_device_dtype_and_memory_are_refused(arguments, capsys):
    assert check_inputs.main("models", arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "ARGS" in line


@pytest.mark.parametrize(
    "arguments",
    [
        "--device cuda:1 --dtype=bf16 --offload model --decode-batch 1 --batch-size 1",
        "device=cuda --max_memory 8GB decode_chunk_size=2",
        "decoder_bs=3",
    ],
)
def test_allowed_args_mean_the_same_as_in_generate(arguments):
    options = check_inputs.parse_options(arguments)
    assert parse_like_generate(options) == parse_like_generate(arguments.split())


@pytest.mark.parametrize(
    ("ram", "disk", "expected"), [(14, 7, []), (12, 7, ["12.0 GiB"]), (14, 5, ["5.0 GB"])]
)
def test_too_little_ram_or_disk_gets_a_warning(ram, disk, expected, monkeypatch, capsys):
    monkeypatch.setattr(check_inputs, "read_available_ram", lambda: ram * 2**30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=disk * 10**9))
    assert check_inputs.main("models") == 0
    warnings = capsys.readouterr().err
    assert [amount for amount in ("12.0 GiB", "5.0 GB") if amount in warnings] == expected
    assert warnings.count("The comparison") == len(expected)


def test_available_ram_respects_a_container_limit(tmp_path):
    assert check_inputs.read_available_ram(tmp_path) is None
    Path("proc").mkdir()
    Path("proc/meminfo").write_text("MemTotal: 9 kB\nMemAvailable:   3 kB\n", "utf-8")
    assert check_inputs.read_available_ram(tmp_path) == 3072
    Path("sys/fs/cgroup").mkdir(parents=True)
    Path("sys/fs/cgroup/memory.max").write_text("2000\n", "utf-8")
    assert check_inputs.read_available_ram(tmp_path) == 2000


@pytest.fixture
def official(monkeypatch):
    """Replace the official code with a stand-in that records its settings in `calls`."""
    side = SimpleNamespace(calls=[], frames=FRAMES)

    def record(name, _clone, out, workspace, settings):
        side.calls.append(json.loads(settings))
        for file in FILES:
            assert Path(workspace, "models", file).samefile(Path("models", file))
        (out / f"{name}.log").write_text(f"noise\n{LOADER}\nnoise\n", "utf-8")
        np.save(Path(workspace, "frames.npy"), side.frames)

    monkeypatch.setattr(compare_weights, "run_recorder", record)
    return side


@pytest.fixture
def ours(monkeypatch):
    record = {"seed": 7, "device": "cpu", "settings": {"dtype": "float32"}}
    side = SimpleNamespace(frames=FRAMES.copy(), record=record)
    monkeypatch.setattr(compare_weights, "run_ours", lambda *_: (side.frames, side.record))
    return side


def compare(arguments=""):
    return compare_weights.main("clone", "models", arguments)


@pytest.mark.usefixtures("official")
@pytest.mark.parametrize(
    ("value", "device", "dtype", "code", "expected"),
    [
        (100, "cpu", "float32", 0, "error: 0 of 255. PSNR: inf dB.\nPassed"),
        (99, "cpu", "float32", 0, "error: 1 of 255. PSNR: 54.2 dB.\nPassed"),
        (98, "cpu", "float32", 1, "error: 2 of 255. PSNR: 48.1 dB.\nFAILED"),
        (98, "cpu", "bfloat16", 0, "error: 2 of 255. PSNR: 48.1 dB.\nNo verdict"),
        (100, "NVIDIA A100", "float32", 0, "error: 0 of 255. PSNR: inf dB.\nNo verdict"),
    ],
)
def test_only_fp32_on_the_cpu_gets_a_verdict(value, device, dtype, code, expected, ours, capsys):
    ours.frames[3] = value
    ours.record |= {"device": device, "settings": {"dtype": dtype}}
    assert compare() == code
    output = capsys.readouterr().out
    assert expected in output
    assert LOADER in output
    image = np.asarray(Image.open(OUT / "frames.png"))
    assert image.shape == (64, 40, 3)
    assert image[[31, 63, 63], [39, 0, 39], 0].tolist() == [100, 100, value]


@pytest.mark.usefixtures("ours")
def test_other_frame_count_fails(official):
    official.frames = FRAMES[:1]  # would broadcast
    assert compare() == 1


def test_official_frames_are_reused_and_ours_are_not(ours, official, capsys):
    assert compare() == 0
    os.utime("models/demo/demo.pth", (1, 1))
    ours.frames += 2
    capsys.readouterr()
    assert compare() == 1
    assert LOADER in capsys.readouterr().out
    assert [call["seed"] for call in official.calls] == [7]


@pytest.mark.parametrize("change", [*FILES, *check_clone.FILES[::2], "prompt", "seed", "result"])
def test_stale_official_frames_never_pass(change, ours, official, monkeypatch):
    assert compare() == 0
    if change == "prompt":
        monkeypatch.setitem(compare_weights.VIDEO, "prompt", "A horse walks")
    elif change == "seed":
        ours.record["seed"] = 8
    elif change == "result":
        os.truncate(OUT / "official.npz", 100)
    else:  # one byte, with the same size and modification time
        file = Path("models" if change in FILES else "clone", change)
        before = file.stat()
        with file.open("r+b") as stream:
            stream.seek(4)
            stream.write(b"2")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    official.frames = FRAMES + 2
    assert compare() == 1


@pytest.mark.usefixtures("ours", "official")
def test_ctrl_c_leaves_no_old_image_or_temporary_file(monkeypatch):
    def interrupt(_name, _clone, _out, workspace, _settings):
        Path(workspace, "temp.pth").touch()
        raise KeyboardInterrupt

    assert compare() == 0
    Path("clone/inference.py").write_text("a = 2", "utf-8")
    monkeypatch.setattr(compare_weights, "run_recorder", interrupt)
    with pytest.raises(SystemExit, match="130"):
        compare()
    assert not [*OUT.glob("*.png"), *OUT.rglob("*.pth")]
    assert all(Path("models", name).is_file() for name in FILES)


def test_second_comparison_in_the_same_folder_is_refused(capsys):
    OUT.mkdir(parents=True)
    with FileLock(OUT / ".lock"), pytest.raises(SystemExit, match="2"):
        compare()
    assert "Another comparison" in capsys.readouterr().err


def test_invalid_value_in_args_stops_before_the_official_side(official, monkeypatch, capfd):
    monkeypatch.setattr(compare_weights, "GENERATE", (*COMMAND, "generate"))
    with pytest.raises(SystemExit, match="2"):
        compare("--dtype int3")
    (line,) = capfd.readouterr().err.splitlines()
    assert "--dtype" in line
    assert not official.calls


@pytest.mark.extended
def test_our_side_converts_again_and_stays_on_the_cpu(official, monkeypatch, capfd):
    shutil.rmtree("models")
    use_shallow_unet(monkeypatch)
    write_models(Path("models"))
    command = (PYTHON, "-m", "helpers.shallow_layout", "generate")
    monkeypatch.setattr(compare_weights, "GENERATE", command)
    monkeypatch.setenv("PYTHONPATH", build_python_path(ROOT / "tests"))
    small = {"steps": 1, "height": 16, "width": 16}
    monkeypatch.setattr(compare_weights, "VIDEO", compare_weights.VIDEO | small)
    monkeypatch.setenv("XDG_CACHE_HOME", "cache")
    for name, value in {"DEMO_T2V_DEVICE": "cuda", "RANK": "1", "WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    official.frames = np.zeros((4, 16, 16, 3), np.uint8)
    for _ in range(2):
        assert compare() == 1
        output = capfd.readouterr()
        assert "Converting the weights" in output.err
        assert "FAILED: the error is above" in output.out
    assert len(official.calls) == 1
    assert not [*Path().rglob("*.safetensors")]
