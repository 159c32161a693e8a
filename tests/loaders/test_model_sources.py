"""Every front end accepts the same sources, and nothing that is shared names a local path."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.inference.storage import open_folder
from demo_t2v.inference.synthetic.default_model import select_default_model
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.motion_tokens import find_motion_token_file
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve, resolve_component
from helpers import in_process
from helpers.loras import adapt
from helpers.pipelines import latents_of

QUICK = ("num_frames=4", "resolution=32", "batch_size=1", "preview_prompts=[]", "tensorboard=null")
SMALL = ("--steps", 1, "--frames", 4, "--height", 32, "--width", 32)
OUTPUTS = ("runs/a", "runs/a/final", "runs/a/checkpoints/00000001")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with `copy`, a saved copy of `tiny`, and the LoRA run `runs/a` on that copy."""
    folder = tmp_path_factory.mktemp("project")
    DemoPipeline.from_pretrained("tiny").save_pretrained(folder / "copy")
    train = ("train", "--clips", "clips", "--model", "copy", "--name", "a", "num_steps=1", *QUICK)
    for command in (("data", "sprites", "--clips", 2, "--out", "clips"), train):
        done = in_process.run(folder, *command)
        assert done.returncode == 0, done.stderr
    return folder


@pytest.fixture
def inside(project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(project)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def test_copy_of_tiny_trains_with_its_defaults(project):
    assert "lr: 0.007" in (project / "runs/a.yaml").read_text("utf-8")


@pytest.mark.usefixtures("inside")
def test_outputs_of_a_run_work_as_a_model_and_as_a_lora():
    size = {"height": 32, "width": 32, "num_frames": 2, "num_inference_steps": 1}
    pipeline = DemoPipeline.from_pretrained("copy")
    pipeline.load_lora_weights("runs/a")
    expected = latents_of(pipeline, "a dog runs", **size)
    for name in OUTPUTS:
        model = DemoPipeline.from_pretrained(name)
        found = latents_of(model, "a dog runs", **size)
        torch.testing.assert_close(found, expected, atol=1e-3, rtol=0)
        assert resolve(name).properties == resolve("tiny").properties
        assert select_default_model(InferenceConfig(lora=name)).model == "copy"
    assert find_lora_file(f"{OUTPUTS[2]}/weights.safetensors") == find_lora_file(OUTPUTS[2])


def test_lora_of_a_custom_model_asks_for_a_base_that_it_cannot_find(project, tmp_path):
    shutil.copytree(project / "runs/a/final", tmp_path / "shared")
    command = ("generate", "a dog runs", *SMALL, "--lora", "shared")
    in_process.assert_refused(tmp_path, "on copy. Pass that model with --model", *command)
    assert in_process.run(tmp_path, *command, "--model", "tiny").returncode == 0


def test_custom_base_may_have_the_name_of_a_built_in_model(project, tmp_path, monkeypatch):
    shutil.copytree(project / "copy", tmp_path / "toys")
    shutil.copytree(project / "runs", tmp_path / "runs")
    monkeypatch.chdir(tmp_path)
    state = Path(OUTPUTS[2], "state.json")
    state.write_text(state.read_text("utf-8").replace('"copy"', '"toys"'), "utf-8")
    assert resolve(select_default_model(InferenceConfig(lora="runs/a")).model).folder == Path(
        "toys"
    )


def test_manifest_of_a_copy_has_a_speed_and_no_local_path(project, tmp_path):
    paths = ("--model", project / "copy", "--lora", project / "runs/a/final")
    command = ("generate", "a dog walks", *SMALL, *paths, "--speed", "slow", "--out", "out")
    assert in_process.run(tmp_path, *command).returncode == 0
    text = (tmp_path / "out/manifest.jsonl").read_text("utf-8")
    record = json.loads(text)
    assert project.name not in text
    assert (record["model"], record["settings"]["lora"]) == ("copy", "a/final")
    assert "slowly" in record["substitute"]
    assert json.loads(in_process.run(tmp_path, *command, "--json").stdout)["skipped"] == 1


def test_lora_of_a_built_in_model_stands_for_the_merged_model(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    adapt(DemoPipeline.from_pretrained("tiny")).save_lora_weights(tmp_path / "lora")
    assert resolve(str(tmp_path / "lora")).fingerprint != resolve("tiny").fingerprint


@pytest.mark.parametrize("name", ["clients/secret", "runs/secret"])
@pytest.mark.parametrize(
    "find",
    [
        resolve,
        resolve_component,
        find_lora_file,
        find_motion_token_file,
        DemoPipeline.from_pretrained,
    ],
)
def test_mistyped_path_is_not_requested_from_the_hub(tmp_path, monkeypatch, find, name):
    monkeypatch.setattr(
        "huggingface_hub.HfApi.model_info", lambda *_, **__: pytest.fail("requested")
    )
    monkeypatch.chdir(tmp_path)
    Path("clients").mkdir()
    with pytest.raises(ValueError, match="secret") as error:
        find(name)
    assert isinstance(error.value, ModelError) or find is find_motion_token_file


@pytest.mark.parametrize(
    ("name", "public"),
    [
        ("tiny", "tiny"),
        ("org/name", "org/name"),
        ("runs/a/final", "runs/a/final"),
        ("/home/ada/model/", "model"),
        ("/home/ada/final", "final"),
        ("/home/ada/runs/a/checkpoints/00000100", "a/checkpoints/00000100"),
        (r"C:\Users\ada\style.safetensors", "style.safetensors"),
        ("~/photos/cat.png", "cat.png"),
        ("../../ada/model", "model"),
        ("/home/ada/a.pth,/home/ada/b.bin", "a.pth,b.bin"),
        ("/home/ada/runs/a/final-previous-2", "a/final-previous-2"),
        ("/home/ada/style/adapter_model.safetensors", "style/adapter_model.safetensors"),
        ("s3://key:se/cr?et@bucket/videos", "s3://bucket/videos"),
        ("https://host:8080/a@main/cat.png", "https://host:8080/a@main/cat.png"),
        ("ftp://ada:p@ss@host/videos?token=1", "ftp://host/videos"),
    ],
)
def test_public_name_has_no_local_folder_or_password(name, public):
    assert get_public_name(name) == public


def test_printed_url_has_no_password():
    assert "secret" not in open_folder("memory://ada:secret@host/out").get_display_path("a.mp4")
