"""Run folders that were copied or lie among the clips, and footage that crops badly."""

import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from transformers import AutoTokenizer

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import load
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.folder import list_dataset_files
from demo_t2v.data.video import write_video
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.data.overview import warn_about_framing
from demo_t2v.training.requirements import uses_raft
from demo_t2v.training.tasks import clip
from demo_t2v.training.tasks.clip import train_tokenizer
from helpers import in_process, stages
from helpers.numbered_videos import write_numbered
from helpers.orientation import write_oriented
from helpers.remuxed_videos import write_packed
from helpers.variations import extended

pytestmark = pytest.mark.usefixtures("quick_models", "small_scratch_model")

CAPTIONS = ("20240512 183005 dog runs left", "一只黑色的小狗在草地上奔跑")
SCRATCH = ("train", "--clips", ".", "--from-scratch", "num_steps=1", "batch_size=2")
SCRATCH += ("tensorboard=off", "preview_prompts=[]")


def write_clips(folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    for number, caption in enumerate(CAPTIONS):
        frames = np.full((2, 16, 16, 3), 60 + 90 * number, np.uint8)
        write_video(frames, folder / f"{number}.mp4", 8, "mp4")
        (folder / f"{number}.txt").write_text(caption, encoding="utf-8")
    return folder


def succeed(folder: Path, *words: object) -> str:
    done = in_process.run(folder, *words)
    assert done.returncode == 0, done.stderr
    return done.stderr


def list_tree(folder: Path) -> dict[Path, int]:
    return {file: file.stat().st_mtime_ns for file in folder.rglob("*")}


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of clips that also holds the finished run `runs/first` and a generated video."""
    folder = write_clips(tmp_path_factory.mktemp("clips"))
    (folder.parent / "stderr.txt").write_text(succeed(folder, *SCRATCH, "--name", "first"), "utf-8")
    succeed(folder, "generate", "dog", "--model", "runs/first/final", "--steps", 1)
    return folder


def test_own_runs_and_outputs_are_not_training_data(clips: Path) -> None:
    names = [file.name for file in list_dataset_files(clips)]
    assert names == ["0.mp4", "0.txt", "1.mp4", "1.txt"]
    assert any(file.suffix == ".mp4" for file in list_dataset_files(clips / "outputs"))


def test_progress_names_the_sheet_and_the_elapsed_time(clips: Path) -> None:
    stderr = (clips.parent / "stderr.txt").read_text("utf-8")
    assert "first.jpg" in stderr
    assert (clips / "runs/first.jpg").is_file()
    assert "0 s left in this stage, about 0 s in total\nFinished in " in stderr


def test_captions_are_kept_whole(clips: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(clips / "runs/first/final/tokenizer")
    lengths = [len(ids) - 2 for ids in tokenizer([*CAPTIONS], truncation=True).input_ids]
    assert lengths == [14 + 3, 13]


def test_saved_model_has_no_local_paths(clips: Path, tmp_path: Path) -> None:
    succeed(tmp_path, "convert", clips / "runs/first/demo/checkpoints/00000001", "published")
    for folder in (tmp_path / "published", clips / "runs/first/final"):
        files = [*folder.rglob("*.json")]
        assert len(files) > 5
        assert not [file for file in files if b"name_or_path" in file.read_bytes()]


def test_saving_a_model_leaves_other_configs_alone(clips: Path, tmp_path: Path) -> None:
    others = {"web/tsconfig.json": b"// not JSON", "mine/config.json": b'{"_name_or_path": "a"}'}
    for name, content in others.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(content)
    DemoPipeline.from_pretrained(clips / "runs/first/final").save_pretrained(tmp_path)
    assert {name: (tmp_path / name).read_bytes() for name in others} == others


@pytest.mark.slow
@pytest.mark.parametrize("how", ["--name", extended("--recipe"), "--config"])
def test_copy_on_a_mac_drive_resumes_where_it_is(clips: Path, how: str) -> None:
    name = f"copy{how}"
    copy = shutil.copytree(clips / "runs/first", clips / "runs" / name)
    for folder in ("final", "demo"):
        shutil.rmtree(copy / folder)
    for path in [*copy.rglob("*")]:
        path.with_name(f"._{path.name}").write_bytes(b"\0\5\x16\7".ljust(4096, b"\0"))
    overrides = (*SCRATCH[4:], "warmup_steps=0")
    words = {
        "--name": (*SCRATCH, "--name", name),
        "--recipe": ("train", "--recipe", f"runs/{name}/configs/recipe.yaml"),
        "--config": ("train", "--config", f"runs/{name}/configs/demo.yaml", *overrides),
    }[how]
    original = (clips / "runs/first").rename(clips.parent / "away")
    try:
        succeed(clips, *words)
        assert not (clips / "runs/first").exists()
    finally:
        original.rename(clips / "runs/first")
    assert (copy / "demo/final/model_index.json").is_file()


@pytest.mark.extended
def test_copied_lora_run_resumes_and_refreshes_only_misread_caches(
    tmp_path: Path, flat_folder: Path, caplog: Any
) -> None:
    def make_old(run: str, **reader: str) -> None:
        for file in tmp_path.glob(f"runs/{run}/latents/*.safetensors"):
            with safe_open(file, "pt") as stored:
                metadata = stored.metadata()
            del metadata["reader"]
            metadata |= reader
            save_file(
                {k: v.clone() for k, v in load_file(file).items()},
                new := file.with_suffix(".new"),
                metadata,
            )
            new.replace(file)

    write_clips(tmp_path)
    words = ("train", "--clips", ".", "--model", flat_folder, "num_frames=2", "tensorboard=off")
    words += ("preview_prompts=[]", "--name")
    succeed(tmp_path, *words, "a", "num_steps=1")
    make_old("a")
    shutil.copytree(tmp_path / "runs/a", tmp_path / "runs/b")
    shutil.copy(tmp_path / "runs/a.yaml", tmp_path / "runs/b.yaml")
    before = list_tree(tmp_path / "runs/a")
    assert "b: Resuming after step 1 of 2" in succeed(tmp_path, *words, "b", "num_steps=2")
    assert list_tree(tmp_path / "runs/a") == before
    assert "Re-encoding" not in caplog.text

    write_oriented(tmp_path / "1.mp4", (-1, 0, 0, 1))
    succeed(tmp_path, *words, "c", "num_steps=1")
    make_old("c")
    succeed(tmp_path, *words, "c", "num_steps=2")
    assert re.search(r"Re-encoding.*: 1\.mp4", caplog.text)

    write_packed(tmp_path / "0.mp4")
    succeed(tmp_path, *words, "d", "num_steps=1")
    make_old("d", reader="1")  # which read the mirrored video correctly
    (tmp_path / "runs/d/latents/.00000.checked").touch()
    succeed(tmp_path, *words, "d", "num_steps=2")
    assert "the following changed: 0.mp4\n" in caplog.text


@pytest.mark.parametrize(
    ("subjects", "actions"),
    [(("小狗", "小猫"), ("奔跑", "坐下")), (("犬が", "猫が"), ("はしる", "ジャンプする"))],
)
def test_captions_without_spaces_share_tokens(subjects: Any, actions: Any) -> None:
    *captions, unseen = [subject + action for subject in subjects for action in actions]
    tokenizer = train_tokenizer(captions, 4000, 32)
    trained = {token for ids in tokenizer(captions).input_ids for token in ids}
    for prompt in (unseen, actions[0] + subjects[0]):
        assert {*tokenizer(prompt).input_ids} <= trained
        assert Vocabulary.from_captions(captions).find_unknown_words(prompt) == []
    assert tokenizer.eos_token_id == len(tokenizer) - 1


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("hands", "100% .*motion.*REMEDY"),
        ("pillarbox", "50% .*black bars"),
        ("centered", None),
        ("black background", None),
    ],
)
def test_bad_framing_is_reported(tmp_path: Path, caplog: Any, kind: str, message: Any) -> None:
    frames = np.full((4, 96, 48, 3), 0 if kind == "black background" else 120, np.uint8)
    for index, frame in enumerate(frames):
        frame[slice(80, 92) if kind == "hands" else slice(42, 54), 14 + 4 * index :][:, :6] = 250
    if kind == "pillarbox":
        frames[:, :, :12] = frames[:, :, 36:] = 0
    write_video(frames, tmp_path / "a.mp4", 8, "mp4")
    (tmp_path / "a.txt").write_text("a wave")
    warn_about_framing(VideoClips(tmp_path, tmp_path, frames=2, resolution=16), "REMEDY")
    assert [bool(re.search(message, line)) for line in caplog.messages] == [True] * bool(message)


@pytest.mark.parametrize("name", ["a.mp4", "a.gif", "a.png", "a"])
@pytest.mark.parametrize(("height", "is_small"), [(30, True), (32, False)])
def test_clips_below_the_resolution_are_reported(tmp_path, caplog, name, height, is_small):
    frames = np.full((4, height, 48, 3), 120, np.uint8)
    if name == "a.png":
        Image.fromarray(frames[0]).save(tmp_path / name)
    else:
        write_video(frames, tmp_path / name, format="png" if name == "a" else None)
    table = tmp_path / "metadata.csv"
    table.write_text(f"file_name,text\n{name},a wave\n", encoding="utf-8")
    warn_about_framing(VideoClips(table, tmp_path, frames=2, resolution=32), "")
    assert (f"such as {name} (48x{height} instead of 32x32)" in caplog.text) == is_small


@pytest.mark.parametrize(("base", "expected"), [("sprites", True), ("sprites-base", False)])
def test_raft_is_needed_only_with_a_motion_branch(base: str, expected: bool) -> None:
    keys = {"task": "denoiser", "base": base, "flow": "raft", "log_dir": "run", "lr": 1}
    keys |= {"train_dataset": {"type": "sprites"}, "num_steps": 1, "batch_size": 1}
    assert uses_raft(load(AnyTrainConfig, None, (), keys)) == expected


def test_text_stage_of_0_6_resumes_with_its_tokenizer(tmp_path, monkeypatch):
    write_numbered(tmp_path / "a.mp4", 4)
    (tmp_path / "a.txt").write_text(CAPTIONS[1], encoding="utf-8")
    keys = stages.CLIP | {"train_dataset": {"type": "folder", "folder": str(tmp_path)}}
    monkeypatch.setattr(clip, "TOKENIZER_SAMPLES", 10)  # each one reads the same video

    def count_tokens(name, steps):
        overrides = f"num_steps={steps}", "warmup_steps=0", "batch_size=2"
        stages.run(stages.load(tmp_path, keys, name, *overrides))
        tokenizer = AutoTokenizer.from_pretrained(tmp_path / name / "final/tokenizer")
        return len(tokenizer.tokenize(CAPTIONS[1]))

    with monkeypatch.context() as patch:
        patch.setattr(clip, "UNSPACED", re.compile("(?!)"))  # 0.6 knew no such scripts
        assert count_tokens("old", 1) == 1
    assert count_tokens("old", 2) == 1
    assert count_tokens("new", 1) == len(CAPTIONS[1])
