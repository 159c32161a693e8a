"""Run the commands of docs/reproduce.md on small official files."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from subprocess import CompletedProcess

import pytest
import torch
import typer
import yaml
from safetensors.torch import load_file

from demo_t2v.cli import app
from demo_t2v.cli.options import collect_explicit_options
from demo_t2v.config import InferenceConfig, load, read_json
from demo_t2v.config.inference import get_video_settings
from demo_t2v.evaluation.benchmark_config import split_overrides
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config
from demo_t2v.training.metrics import read_records
from demo_t2v.weights.resolve import resolve
from helpers import in_process, program, published_layout
from helpers.program import ROOT
from helpers.published_layout import BASE, NEGATIVE_PROMPT
from helpers.released_checkout import write_models
from helpers.shallow_layout import use_shallow_unet
from helpers.variations import extended_except
from launch import split

PAGE = (ROOT / "docs/reproduce.md").read_text(encoding="utf-8").replace("\\\n", " ")
RECIPE = "configs/t2v_train_deepspeed.yaml"
COMMANDS = {
    re.search(r"log_dir=runs/paper/(\S+)", line)[1]: split(["train", RECIPE, *shlex.split(line)])[1]
    for line in re.findall(r"^bash scripts/train_deepspeed.sh (.*)", PAGE, re.MULTILINE)
}
"""The arguments that the launcher passes to `demo-t2v`, by the name of the run."""
SETUPS = {
    int(gpus): (int(accumulation), int(steps))
    for gpus, accumulation, steps in re.findall(r"\| (\d+) \| (\d+) \| `num_steps=(\d+)` \|", PAGE)
}
"""The accumulation and `num_steps` for each number of GPUs."""
PROGRAM = typer.main.get_command(app)
ALL_LOSSES = {"text_motion": 0.1, "regularization": 0.3, "video_motion": 0.1}
LOSSES = {
    "demo": ALL_LOSSES,
    "fine-tuned": {},
    "no-added-losses": {},
    "no-video-motion": {"text_motion": 0.1, "regularization": 0.3},
    "zeroscope": ALL_LOSSES,
    "text-motion-only": {"text_motion": 0.1},
    "regularization-only": {"regularization": 0.3},
}
"""The added losses of each run, with the weights in the paper's Table 7."""
MODELSCOPE, ZEROSCOPE = "models/modelscopet2v", "models/zeroscope/zs2_576w"
SMALL = "num_steps=1 max_frames=2 resolution=32 flow=lucas_kanade flow_resolution=32 p_zero=0"


def read_edited_json() -> dict:
    """Return the settings of `paper.json`, edited as the page says."""
    source, edit = re.search(r"Copy `(\S+)` to `paper.json`, and set `(.*?)`", PAGE).groups()
    return read_json(ROOT / source) | json.loads(f"{{{edit}}}")


def write_zeroscope(folder: Path) -> None:
    """Write a UNet and an OpenCLIP file, but no VAE, with other values than ModelScopeT2V's."""
    folder.mkdir(parents=True)
    for name in (BASE[0], BASE[2]):
        state = published_layout.values(published_layout.published(name, full=False), seed=7)
        torch.save(state, folder / name)


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Enter a folder with the configs, the weights and a `paper.json` for one clip per step."""
    folder = tmp_path_factory.mktemp("paper")
    for name in ("configs", "ds_configs", "data/webvid"):
        shutil.copytree(ROOT / name, folder / name)
    settings = read_edited_json()
    settings |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 1}
    del settings["zero_optimization"]["offload_optimizer"]  # needs a compiler
    (folder / "paper.json").write_text(json.dumps(settings), encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        use_shallow_unet(patch)
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setitem(program.ENVIRONMENT, "XDG_CACHE_HOME", str(folder / "cache"))
        patch.setitem(program.ENVIRONMENT, "PYTHONPATH", program.build_python_path(ROOT / "tests"))
        write_models(folder / "models")
        write_zeroscope(folder / ZEROSCOPE)
        yield folder


def run_one_step(clone: Path, name: str, *overrides: str) -> CompletedProcess[str]:
    """Train in a subprocess, because DeepSpeed and accelerate keep global state."""
    pytest.importorskip("deepspeed")
    command = (program.PYTHON, "-m", "helpers.shallow_layout")
    return program.run(clone, *COMMANDS[name], *SMALL.split(), *overrides, command=command)


@cache
def train(clone: Path, name: str) -> Path:
    """Train once for all tests, and return the run folder."""
    done = run_one_step(clone, name)
    assert done.returncode == 0, done.stderr
    return clone / "runs/paper" / name


def measure_changes(before: Path, after: Path) -> dict[str, float]:
    """Return the largest change of each tensor of the component in `after`."""
    old, new = (
        {key: w for file in folder.glob("*.safetensors") for key, w in load_file(file).items()}
        for folder in (before, after)
    )
    assert new
    return {key: (w - old[key]).abs().max().item() for key, w in new.items()}


def test_page_has_a_command_for_each_run() -> None:
    assert COMMANDS.keys() == LOSSES.keys()


def test_page_has_a_setup_for_each_number_of_gpus() -> None:
    assert list(SETUPS) == [1, 2, 4, 8]
    assert SETUPS[4] == (read_edited_json()["gradient_accumulation_steps"], 1_000_000)


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("gpus", SETUPS)
@pytest.mark.parametrize("factor", [1, 2], ids=["micro-batches of 4", "micro-batches of 2"])
def test_every_setup_trains_equally_long_at_the_batch_size_of_the_paper(
    name, gpus, factor, tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WORLD_SIZE", str(gpus))
    monkeypatch.setenv("RANK", "0")
    accumulation, steps = SETUPS[gpus]
    settings = read_edited_json()
    settings["train_micro_batch_size_per_gpu"] //= factor
    settings["gradient_accumulation_steps"] = accumulation * factor
    Path("paper.json").write_text(json.dumps(settings), encoding="utf-8")
    Path(ZEROSCOPE).mkdir(parents=True)
    _, _, file, *overrides = COMMANDS[name]
    config = load(AnyTrainConfig, ROOT / file, [*overrides, f"num_steps={steps * factor}"])
    config = apply_deepspeed_config(config, gpus)
    assert (config.batch_size, config.lr, config.video_motion_space) == (96, 5e-5, "eps")
    assert config.num_steps == 166_667
    assert config.negative_prompt == NEGATIVE_PROMPT


@pytest.mark.extended
def test_all_models_on_the_page_generate_with_the_same_settings(clone: Path) -> None:
    lines = re.findall(
        r"^demo-t2v (?:generate|evaluate (?!sensitivity)).*--model .*", PAGE, re.MULTILINE
    )
    models, settings = set(), []
    for words in map(shlex.split, lines):
        _, name, *arguments = words
        command = PROGRAM.commands[name]
        if name == "evaluate":
            command = command.commands["protocol"]
        options = command.make_context(name, arguments).params
        assert not split_overrides(options.pop("overrides", None) or [])[1]
        source = options.pop("source", None)
        options.pop("out", None)
        flags = collect_explicit_options({key: value for key, value in options.items() if value})
        if name == "evaluate":  # a benchmark has its own negative prompt
            file = ROOT / "configs/evaluation" / Path(source).with_suffix(".yaml")
            flags = {
                "negative_prompt": yaml.safe_load(file.read_bytes())["negative_prompt"]
            } | flags
        if run := re.fullmatch(r"runs/paper/(.*)/final", flags["model"]):
            train(clone, run[1])
        config = load(InferenceConfig, None, (), flags)
        models.add(config.model)
        settings.append(get_video_settings(resolve(config.model).resolve_config(config)))
    runs = {f"runs/paper/{name}/final" for name in ("fine-tuned", "zeroscope")}
    assert models == {MODELSCOPE, ZEROSCOPE, "models/demo", *runs}
    # The test's runs trained at another size and length.
    small = dict.fromkeys(("num_frames", "height", "width"))
    assert [item | small for item in settings] == [settings[0] | small] * len(lines)
    assert settings[0]["negative_prompt"] == NEGATIVE_PROMPT


@pytest.mark.slow
@pytest.mark.parametrize("name", extended_except(LOSSES, "demo", "fine-tuned"))
def test_run_minimizes_the_losses_of_its_row(clone: Path, name: str) -> None:
    (record,) = read_records(train(clone, name) / "metrics.jsonl")
    assert record.keys() & ALL_LOSSES.keys() == LOSSES[name].keys()
    added = [weight * record[term] for term, weight in LOSSES[name].items()]
    assert all(added)
    assert record["loss"] == pytest.approx(record["diffusion"] + sum(added), abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", extended_except([name for name in LOSSES if name != "fine-tuned"], "demo")
)
def test_run_trains_the_whole_motion_branch_at_one_rate(clone: Path, name: str) -> None:
    """Adam's first step moves a weight by at most the learning rate, which starts at 1e-5."""
    final = train(clone, name) / "final"
    base = resolve(ZEROSCOPE if name == "zeroscope" else MODELSCOPE, to_train=True).folder
    unet, encoder, content, vae = (
        measure_changes(base / part, final / part)
        for part in ("unet", "motion_encoder", "content_encoder", "vae")
    )
    assert all("motion_attentions" in key for key, change in unet.items() if change)
    assert not any([*content.values(), *vae.values()])
    for part in ("token_embedding", "layers.0.mlp.fc2.bias", "final_layer_norm.bias"):
        assert any(change for key, change in encoder.items() if part in key)
    assert max(unet.values()) == pytest.approx(1e-5, rel=0.05)
    assert max(encoder.values()) == pytest.approx(1e-5, rel=0.05)
    assert read_json(final / "model_index.json")["negative_prompt"] == NEGATIVE_PROMPT


@pytest.mark.slow
def test_fine_tuned_base_has_no_motion_branch(clone) -> None:
    final, base = train(clone, "fine-tuned") / "final", resolve(MODELSCOPE).folder
    changes = measure_changes(base / "unet", final / "unet")
    for part in ("conv_in", ".resnets.", ".attentions.", "temp_convs", "temp_attentions"):
        assert any(change for key, change in changes.items() if part in key), part
    assert max(changes.values()) == pytest.approx(1e-5, rel=0.05)
    assert not (final / "motion_encoder").exists()


@pytest.mark.extended
def test_report_notes_the_negative_prompt_only_if_it_is_overridden(clone: Path) -> None:
    train(clone, "fine-tuned")
    Path("prompts.txt").write_text("a dog runs\n", encoding="utf-8")
    small = "prompts=prompts.txt num_prompts=1 clip=null --frames 2 --steps 1 height=32 width=32"

    def evaluate(line: str) -> str:
        words = [word for word in shlex.split(line) if not re.match(r"\w+=", word)]
        done = in_process.run(clone, *words, *small.split())
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()[-1]

    others = re.findall(r"^demo-t2v (evaluate evalcrafter .*)", PAGE, re.MULTILINE)
    base = others[0].replace("models/demo", MODELSCOPE)
    files = [evaluate(line) for line in others]
    assert len(files) == 2
    fair = in_process.run(clone, "evaluate", "report", evaluate(base), *files).stdout
    assert f"| {MODELSCOPE}, num" in fair
    assert "negative" not in fair
    assert "settings differ" not in fair
    default = evaluate(f"{base} --negative ''")
    unfair = in_process.run(clone, "evaluate", "report", default, *files).stdout
    assert unfair.count("settings differ") == 1
    assert ": negative prompt empty. For models/demo" in unfair


@pytest.mark.extended
def test_pilot_study_measures_each_motion_encoder(clone: Path) -> None:
    for name in ("text-motion-only", "regularization-only", "no-video-motion"):
        train(clone, name)
    lines = re.findall(r"^demo-t2v (evaluate sensitivity .*)", PAGE, re.MULTILINE)
    for line, models in zip(lines, (1, 3), strict=True):
        done = in_process.run(clone, *line.split(), "--groups", 2, "--out", "pilot.json")
        assert done.returncode == 0, done.stderr
        results = read_json(Path("pilot.json"))
        verbs = {
            row["cosine"]["value"] for row in results["sensitivities"] if row["part"] == "verb"
        }
        assert (results["words"], len(verbs)) == ("paper", 1 + models)  # one shared content encoder
        assert Path(line.split()[-1]).is_file()


@pytest.mark.extended
def test_advice_for_a_missing_image_encoder_works(clone: Path) -> None:
    """A finished model lacks the image encoder, as does a model converted from diffusers."""
    run = train(clone, "demo")

    def train_from(base: object, log_dir: str, *overrides: str):
        return run_one_step(clone, "demo", f"pretrained={base}", f"log_dir={log_dir}", *overrides)

    failed = train_from(run / "final", "runs/without")
    message = failed.stderr.splitlines()[-1]
    assert failed.returncode == 2
    assert ".pth files" in message
    advice = [f"{key}=0" for key in re.findall(r"`(\w+): 0`", message)]
    assert advice == ["regularization_weight=0", "text_motion_weight=0"]
    assert train_from(run / "final", "runs/without", *advice).returncode == 0
    assert train_from(run, "runs/with").returncode == 0

    failed = train_from("tiny", "runs/tiny")
    assert failed.stderr.splitlines()[-1].endswith("Set `regularization_weight: 0`.")
