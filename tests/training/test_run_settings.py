"""A run remembers its settings, and a finished run refuses other settings or data.

`test_run_sequences.py` checks the same rules on random commands.
"""

import json
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml

from demo_t2v.config import load
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import LORA_WEIGHTS, RunFolder
from demo_t2v.data.video import write_video
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.settings import load_run
from helpers import in_process
from helpers.program import PYTHON, ROOT, free_port, run
from helpers.run_files import list_warnings, on_rename, read_files
from helpers.run_model import CONFIG, WEIGHTS, SumTask, read_weight
from helpers.systems import needs_deepspeed, needs_fork, needs_launcher

pytestmark = pytest.mark.usefixtures("quick_models")

FILE = Path("train.yaml")
OFFICIAL = Path("configs/t2v_train_deepspeed.yaml")
RUN = RunFolder(Path("run"))
CLIPS = "--clips clips --name mine"
LORA = Path("runs/mine/final", LORA_WEIGHTS)


def edit(**keys):
    FILE.write_text(yaml.safe_dump(yaml.safe_load(FILE.read_bytes()) | keys), "utf-8")


def add_clip(name, caption, gray=0):
    write_video(np.full((2, 32, 32, 3), gray, np.uint8), Path(f"clips/{name}.mp4"), 8)
    Path(f"clips/{name}.txt").write_text(caption, "utf-8")


def train(words="", code=0):
    source = [] if re.search("--(clips|config)", words) else ["--config", FILE]
    done = in_process.run(Path.cwd(), "train", *source, *shlex.split(words))
    assert done.returncode == code, done.stderr
    return done.stderr


def list_advice(message):
    return re.findall(r"`demo-t2v train ([^`]*)`", message)


def remember(words, file=FILE):
    """Load a config and store its settings, like a command that has saved a checkpoint."""
    request = load_run(file, shlex.split(words))
    folder = RunFolder(request.config.log_dir)
    folder.get_checkpoint(1).mkdir(parents=True, exist_ok=True)
    request.settings.write(folder)
    return request.config


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch, flat_folder):
    monkeypatch.chdir(tmp_path)
    Path("clips").mkdir()
    add_clip("a", "1 dogs run")
    FILE.write_text(yaml.safe_dump(CONFIG | {"num_steps": 2, "lr": 1, "base": str(flat_folder)}))


@pytest.fixture
def sum_task(monkeypatch):
    monkeypatch.setattr("demo_t2v.training.tasks.make_task", lambda *_: SumTask(None))


@pytest.fixture
def official():
    shutil.copytree(ROOT / "configs", "configs")
    shutil.copytree(ROOT / "ds_configs", "ds_configs")


@pytest.mark.parametrize(
    ("words", "is_remembered"),
    [
        *((words, True) for words in ("lr=3e-5", "keep_every=2", "max_frames=3", "lora.rank=2")),
        *((f'"negative_prompt={text}"', True) for text in ("a, b: [c] # d", "'null'", "5", "猫")),
        ("preview_prompts=captions", True),
        ("'train_dataset=[{type: sprites}, {type: toys}]'", True),
        *((words, False) for words in ("num_workers=2", "threads=3", "parallel_threads=true")),
        ("fsdp=true", False),
    ],
)
def test_only_options_of_the_machine_are_forgotten(words, is_remembered):
    first = remember(words)
    assert first != load(AnyTrainConfig, FILE)
    expected = first if is_remembered else load(AnyTrainConfig, FILE)
    assert remember("").model_dump() == expected.model_dump()


@pytest.mark.parametrize(
    "words",
    [
        "train_dataset.args.hf_token=s3cr3t",
        "train_dataset.args.credentials.user=s3cr3t",
        "train_dataset.args.url=https://me:s3cr3t@example.org",
        "'train_dataset.args={storage: {key: s3cr3t}}'",
    ],
)
def test_secrets_are_not_stored(words):
    edit(train_dataset={"type": "custom", "class": "a:B"})
    assert "s3cr3t" in str(remember(words).train_dataset.args)
    assert b"s3cr3t" not in RUN.settings.read_bytes()


@pytest.mark.usefixtures("official")
@pytest.mark.parametrize(
    ("commands", "key", "expected"),
    [
        (["num_steps=40", ""], "num_steps", 10),
        (["num_steps=40 deepspeed_config=null", "deepspeed_config=null"], "num_steps", 10),
        (["log_interval=8", "lr=0.1", ""], "log_interval", 2),
        (["UNet.dropout=0.3", ""], "model", {"motion": True, "dropout": 0.3}),
        (["UNet.dropout=0.3", "UNet.dropout=0.1", ""], "model", {"motion": True, "dropout": 0.1}),
        (["noise_strength=0.2", "Diffusion.noise_strength=0.3", ""], "noise_strength", 0.3),
        (["Diffusion.noise_strength=0.3", "noise_strength=0.2", ""], "noise_strength", 0.2),
        (["pretrained=mine", ""], "base", Path("mine")),
    ],
)
def test_official_config_remembers_its_own_keys_and_units(commands, key, expected):
    configs = [remember(words, OFFICIAL) for words in commands]
    assert getattr(configs[-1], key) == expected


@pytest.mark.usefixtures("official", "sum_task")
def test_trial_of_the_official_config_does_not_count_as_finished(flat_folder):
    command = f"--config {OFFICIAL.as_posix()} deepspeed_config=null"
    trial = f"{command} num_steps=8 pretrained={flat_folder.as_posix()} text_motion_weight=0"
    trial += " resolution=32 'train_dataset={type: folder, folder: clips}' tensorboard=off"
    trial += " flow=lucas_kanade regularization_weight=0 motion_lr=null UNet.use_checkpoint=false"
    train(trial)
    message = train(command, code=2)
    total = yaml.safe_load(OFFICIAL.read_bytes())["num_steps"]
    resume, restart = list_advice(message)
    assert resume.endswith(f"--steps {total}")
    assert "num_steps" not in restart
    train(trial)


@pytest.mark.slow
@needs_launcher
@pytest.mark.usefixtures("official")
@pytest.mark.parametrize(
    "engine",
    [
        "deepspeed_config=null",
        pytest.param("deepspeed_config=zero.json", marks=[needs_deepspeed, pytest.mark.extended]),
    ],
)
def test_finished_official_run_accepts_another_number_of_processes(flat_folder, engine):
    """The official config sets the batch size per process."""
    zero = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
    Path("zero.json").write_text(json.dumps(zero))
    words = ["train", "--config", OFFICIAL, engine, f"pretrained={flat_folder.as_posix()}"]
    words += ["num_steps=1", "resolution=32", "num_frames=2", "tensorboard=off", "motion_lr=null"]
    words += ["train_dataset={type: folder, folder: clips}", "flow=lucas_kanade"]
    words += ["text_motion_weight=0", "regularization_weight=0", "stop_grad_index=0"]
    two = (PYTHON, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port")
    done = run(Path.cwd(), *words, command=(*two, str(free_port()), "-m", "demo_t2v"))
    assert done.returncode == 0, done.stderr
    before = {file: file.read_bytes() for file in Path("workspace").rglob("*.safetensors")}
    done = run(Path.cwd(), *words)
    assert done.returncode == 0, done.stderr
    assert before == {file: file.read_bytes() for file in Path("workspace").rglob("*.safetensors")}


def test_copied_run_uses_its_own_folders():
    remember("latents=run/latents")
    shutil.copytree("run", "copy")
    assert remember("log_dir=copy").latents == Path("copy/latents")


def test_override_that_an_edit_has_made_invalid_is_named():
    remember("p_zero=0.5")
    FILE.write_text("{task: autoencoder, log_dir: run, num_steps: 1, batch_size: 1, lr: 1}")
    with pytest.raises(ConfigError, match=r"earlier commands: p_zero=0\.5"):
        load_run(FILE)
    load_run(FILE, resume="none")


def test_changed_default_of_the_package_changes_no_started_run():
    """The stored defaults stand for those of an earlier release."""
    remember("")
    stored = json.loads(RUN.settings.read_bytes())
    assert stored["defaults"]["p_zero"] == DenoiserTrainConfig.model_fields["p_zero"].default
    stored["defaults"] |= {"p_zero": 0.7, "train_dataset.folder.sample_fps": 5.0}
    RUN.settings.write_text(json.dumps(stored), "utf-8")
    config = remember("")
    assert (config.p_zero, config.train_dataset.sample_fps) == (0.7, 5)
    assert remember("p_zero=0.2").p_zero == 0.2
    assert load_run(FILE, resume="none").config == load(AnyTrainConfig, FILE)


@pytest.mark.parametrize(("steps", "warmup"), [(5, 0), (200, 20), (100_000, 100)])
def test_default_warmup_fits_the_run_and_stays_when_it_is_extended(steps, warmup):
    FILE.write_text(FILE.read_text().replace("warmup_steps: 0", ""))
    assert remember(f"num_steps={steps}").warmup_steps == warmup
    assert remember(f"num_steps={2 * steps}").warmup_steps == warmup


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize(
    ("file", "words", "is_chosen"),
    [
        ("run/effective_config.yaml", [], False),
        ("run/effective_config.yaml", ["keep_last=3"], True),
        ("scratch/demo.yaml", [], False),
        ("scratch/demo.yaml", ["keep_last=2"], True),
        (FILE, [], True),
    ],
)
def test_keep_last_that_the_package_wrote_does_not_count_as_chosen(file, words, is_chosen):
    train()
    edit(keep_last=2)
    Path("scratch").mkdir()
    Path("scratch/source.json").touch()
    shutil.copy(FILE, "scratch/demo.yaml")
    assert ("keep_last" in load_run(Path(file), words).config.model_fields_set) == is_chosen


@pytest.mark.usefixtures("sum_task")
def test_flags_are_remembered_and_printed():
    assert "earlier commands" not in train("--steps 3 --lr 0.5 --batch-size 2 --rank 4")
    assert "lr=0.5 batch_size=2 lora.rank=4" in train("--steps 4")
    assert read_weight(RUN.final / WEIGHTS) == 2


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize(
    "words",
    [
        pytest.param("num_workers=1 threads=1", marks=needs_fork),
        "log_interval=7 save_ckp_interval=9 tensorboard=logs keep_last=5",
        "train_dataset.folder=copy",
    ],
)
def test_requeued_job_finds_its_run_finished(words):
    train()
    shutil.copytree("clips", "copy", copy_function=shutil.copy)
    Path("clips/notes.pdf").write_bytes(b"unrelated")
    before = (RUN.final / WEIGHTS).stat().st_mtime_ns
    train(words)
    train()
    assert (RUN.final / WEIGHTS).stat().st_mtime_ns == before


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize("name", ["z39.txt", "z39.mp4"])
def test_edit_of_the_same_size_is_noticed_among_many_clips(name):
    for number in range(40):
        shutil.copy("clips/a.mp4", f"clips/z{number:02d}.mp4")
        shutil.copy("clips/a.txt", f"clips/z{number:02d}.txt")
    train()
    file = Path("clips", name)
    file.write_bytes(file.read_bytes()[:-1] + b"X")
    assert "in clips" in train(code=2)


@pytest.mark.usefixtures("sum_task")
@pytest.mark.parametrize("words", ["--lr 0.25", "lr=0.25 num_steps=3"])
@pytest.mark.parametrize(("choice", "weight"), [(0, 3 * 0.5 + 3 * 0.25), (1, 3 * 0.25)])
def test_both_pieces_of_advice_work(words, choice, weight):
    train("--steps 3 --lr 0.5")
    message = train(words, code=2)
    assert "lr 0.5 -> 0.25" in message
    train(list_advice(message)[choice])
    train()
    assert read_weight(RUN.final / WEIGHTS) == weight
    assert {*map(read_weight, RUN.path.rglob(WEIGHTS))} == {1.5, weight}


@pytest.mark.parametrize(("choice", "steps"), [("keep", 4), ("continue", 9), ("start over", 2)])
def test_advice_works_for_a_stopped_run_with_fewer_steps(monkeypatch, choice, steps):
    stops = iter([4])
    monkeypatch.setattr("demo_t2v.training.tasks.make_task", lambda *_: SumTask(next(stops, None)))
    train("--steps 9", code=130)
    before = read_files(RUN.path)
    message = train("--steps 2", code=2)
    assert read_files(RUN.path) == before
    assert "stopped at step 4" in message
    advice = dict(zip(("continue", "start over"), list_advice(message), strict=True))
    advice["keep"] = "--steps " + re.search(r"value to (\d+)", message)[1]
    train(advice[choice])
    train()
    assert read_weight(RUN.final / WEIGHTS) == steps


@pytest.mark.usefixtures("sum_task")
def test_corrupt_history_stops_only_a_finished_run():
    train()
    RUN.history.write_bytes(b"[")
    assert str(RUN.history) in train(code=2)
    train("--steps 3")
    train()


@pytest.mark.usefixtures("sum_task")
def test_settings_that_cannot_be_stored_stop_no_run(monkeypatch, caplog):
    def fail(_):
        raise OSError("No space left on device")

    on_rename(monkeypatch, RUN.settings.name, before=fail)
    train()
    assert sum("No space" in line for line in list_warnings(caplog)) == 1
    assert read_weight(RUN.final / WEIGHTS) == 2


@pytest.mark.parametrize(("content", "word"), [(b"{", "corrupt"), (b'{"format": 99}', "newer")])
def test_unusable_settings_are_refused(content, word):
    remember("")
    RUN.settings.write_bytes(content)
    assert word in train(code=2)


def test_clips_run_follows_its_captions_and_survives_a_deleted_config(flat_folder, caplog):
    add_clip("a", "a dog runs", gray=99)
    first = f"{CLIPS} --model {flat_folder.as_posix()} num_frames=2 tensorboard=off --steps 1"
    lines = train(f"{first} lr=0.01").splitlines()
    rows, pairing, sizes = caplog.messages  # these only describe the clips
    assert "a dog runs" in pairing
    assert "1 row of 1 video: 1 trained" in rows
    assert "1 video" in sizes
    assert len(lines) == len({*lines})
    assert not re.search(r"\b0\.0%", "\n".join(lines))
    old = LORA.read_bytes()
    shutil.copytree("clips", "copy")
    for words in (CLIPS, "--clips copy --name mine", CLIPS):
        train(words)
    assert LORA.read_bytes() == old

    Path("clips/a.txt").write_text("a cat runs", "utf-8")
    resume, _ = list_advice(train(f"{CLIPS} --lr 0.02", code=2))
    assert "a cat runs" in train(resume)
    assert [*Path("runs/mine/samples").glob("*2-a-cat-runs*")]
    assert Path("runs/mine/final-previous-1", LORA_WEIGHTS).read_bytes() == old

    Path("runs/mine.yaml").unlink()
    train(CLIPS)
    assert load_run(Path("runs/mine.yaml")).config.lr == 0.02
    Path("runs/mine.yaml").unlink()
    train(f"{first} preview_prompts=[] --resume none")
    assert load_run(Path("runs/mine.yaml")).config.lr == 1e-4
