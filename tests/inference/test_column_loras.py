"""What follows from a LoRA's name or strength is the same in all columns of a comparison."""

import json
import re
import shutil
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest
from diffusers import LTXPipeline
from typer.testing import CliRunner

from demo_t2v.cli import app
from demo_t2v.cli.videos import build_jobs
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.inference.axes import parse_axis
from demo_t2v.inference.column_plans import plan_column
from demo_t2v.inference.comparison import resolve_columns
from demo_t2v.inference.outputs import MANIFEST, OutputFolder
from demo_t2v.inference.planning import plan_videos
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.run_labels import parse_run
from demo_t2v.inference.sweep import Sweep
from helpers.backbone_runs import load_runner, run, save_wan, wide_transformer
from helpers.community_files import save_lora
from helpers.tiny_video_models import ltx_components

DISTILLATION = "ltxv-13b-0.9.7-distilled-lora128.safetensors"
HIGH, LOW = ["transformer"], ["transformer_2"]
BOTH = HIGH + LOW


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("loras")
    save_wan(folder / "a14b")
    save_wan(folder / "wan", experts=1)
    names = ("ink-high-studio", "ink-low-studio", "a_H", "a_L", "hat", "dog")
    for seed, name in enumerate((*names, "ink-high-studio-step00001000")):
        save_lora(folder / f"{name}.safetensors", wide_transformer(), seed)
    parts = ltx_components()
    LTXPipeline(**parts).save_pretrained(folder / "ltx")
    save_lora(folder / DISTILLATION, parts["transformer"], layout="diffusers")
    return folder


@pytest.fixture(autouse=True)
def _use_files(files, monkeypatch):
    monkeypatch.chdir(files)


def resolve_requests(*axes, **typed):
    config = load(InferenceConfig, None, (), {"prompt": "a dog"} | typed)
    sweep = Sweep.create(config, [*map(parse_axis, axes)], None, typed)
    return resolve_columns(sweep, build_jobs).requests


def list_experts(shared, varied, model="a14b", **typed):
    values = ",".join(f"{name}.safetensors" for name in varied.split())
    typed |= {"lora": f"{shared}.safetensors"} if shared else {}
    requests = resolve_requests(f"lora=none,{values}", model=model, **typed)
    return [[[*lora.states] for lora in request.model.loras] for request in requests]


def test_shared_lora_keeps_the_expert_that_its_partner_reveals():
    found = list_experts("ink-low-studio", "ink-high-studio-step00001000 ink-high-studio")
    assert found == [[LOW], [LOW, HIGH], [LOW, HIGH]]


def test_checkpoints_of_a_run_have_the_expert_of_its_final_weights(tmp_path):
    path = tmp_path / "ink_high_noise"
    for seed, name in enumerate(("checkpoints/00000100", "final")):
        save_lora(path / name / "pytorch_lora_weights.safetensors", wide_transformer(), seed)
    config = InferenceConfig(prompt="a dog", model="a14b")
    requests = resolve_columns(Sweep.create(config, [], parse_run(str(path))), build_jobs).requests
    assert [[*lora.states] for each in requests for lora in each.model.loras] == [HIGH, HIGH]


class Resolved(BaseException):
    """Ends a command as soon as its columns are resolved."""


@pytest.fixture
def compare(monkeypatch):
    """Run `compare` on `none`, a high-noise LoRA and `dog`. Return the experts, or the error."""

    def stop(*args):
        raise Resolved(resolve_columns(*args).requests)

    def run_command(words, varied="--vary lora=none,ink-high-studio.safetensors,dog.safetensors"):
        command = ["compare", "a dog", "--model", "a14b", *varied.split()]
        try:
            result = CliRunner().invoke(app, [*command, *words.split()])
        except Resolved as resolved:
            return [[[*lora.states] for lora in each.model.loras] for each in resolved.args[0]]
        assert result.exit_code == 2
        return " ".join(result.stderr.split())

    monkeypatch.setattr("demo_t2v.cli.compare.resolve_columns", stop)
    return run_command


@pytest.mark.parametrize("expert", ["", "--lora-expert low"])
def test_varied_loras_on_different_experts_are_refused_until_the_user_chooses(compare, expert):
    words = f"--lora ink-low-studio.safetensors {expert}"
    error = compare(words)
    assert "high for ink-high-studio.safetensors, both for dog.safetensors" in error
    common, own = re.findall("`(.*?)`", error)
    assert compare(f"{words} {common}") == [[LOW], [LOW, HIGH], [LOW, HIGH]]
    assert compare(f"{words} {own}") == [[LOW], [LOW, HIGH], [LOW, BOTH]]


def test_runs_on_different_experts_are_refused_until_the_user_chooses(compare):
    for seed, name in enumerate(("cat_HIGH", "owl")):
        save_lora(Path(name, "final/pytorch_lora_weights.safetensors"), wide_transformer(), seed)
    runs = "--run cat_HIGH --run owl"
    common, own = re.findall("`(.*?)`", compare("", runs))
    assert compare(common, runs) == [[HIGH], [HIGH]]
    assert compare(own, runs) == [[HIGH], [BOTH]]


def test_experts_without_a_lora_option_belong_to_the_varied_loras(compare):
    low, both = "--lora-expert low ", "--lora-expert both "
    assert compare(low) == [[], [LOW], [LOW]]
    assert compare(low + both) == [[], [LOW], [BOTH]]
    assert compare(f"lora=hat.safetensors {both}{low}") == [[BOTH], [BOTH, LOW], [BOTH, LOW]]
    assert "one for each (2), but got 3" in compare(low * 3)
    assert "both set and varied" in compare(f"{low} --vary lora_expert=high,low")


def make_request(names, **options):
    """Request a video with LoRAs that have the same weights under any names."""
    files = [Path(f"{name}.safetensors".format(Path.cwd())) for name in names.split()]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        shutil.copy("hat.safetensors", file)
    config = InferenceConfig(prompt="a dog", model="a14b", lora=[*map(str, files)], **options)
    return resolve_request(config, build_jobs(config))


def store_video(request, path, version):
    """Write the output folder that a request leaves in the release with this record version."""
    folder = OutputFolder(path)
    (path / "a.mp4").write_bytes(b"video")
    record = request.make_record(request.jobs[0]) | {"version": version, "file": "a.mp4"}
    record |= {"sha256": folder.hash_file("a.mp4"), "settings_hash": "0"}
    if version < 7:
        del record["lora_experts"]
    (path / MANIFEST).write_text(json.dumps(record) + "\n", "utf-8")
    return folder


@pytest.mark.parametrize(("suffix", "replaced"), [("-step00001000", ["a.mp4"]), ("", [])])
def test_comparison_replaces_videos_in_which_0_31_used_other_experts(tmp_path, suffix, replaced):
    request = make_request(f"oil_low oil_high{suffix}")
    folder = store_video(request, tmp_path, 6)
    assert not plan_videos(request, folder).missing  # `generate` keeps a finished folder
    assert [*plan_column(request, folder, {}, overwrite=False).replaced] == replaced


@pytest.mark.parametrize(
    ("version", "before", "after", "options"),
    [
        (7, "oil", "oil_high_noise", {}),
        (7, "HIGH/oil", "LOW/oil", {}),
        (7, "oil", "oil", {"lora_expert": "low"}),
        (6, "oil_low_noise", "oil_high_noise", {}),
        (6, "oil_low_noise", "oil", {}),
        (6, "styles/oil", "styles/oil_high_noise", {}),
        (6, "HIGH/oil", "LOW/oil", {}),
        (6, "oil", "oil", {"lora_expert": "low"}),
    ],
)
def test_video_with_another_expert_is_not_finished(tmp_path, version, before, after, options):
    folder = store_video(make_request(before), tmp_path, version)
    request = make_request(after, **options)
    with pytest.raises(UserError, match=r"generated with lora_expert .* Pass --overwrite"):
        plan_videos(request, folder)
    plan = plan_column(request, folder, {}, overwrite=False)
    assert plan.missing
    assert [*plan.replaced] == ["a.mp4"]


@pytest.mark.parametrize("version", [6, 7])
@pytest.mark.parametrize(
    ("before", "after", "options"),
    [
        ("oil", "paint", {}),
        ("oil_HN", "oil_high_noise", {}),
        ("{}/HIGH/oil", "oil_high_noise", {}),  # the record has only `oil.safetensors`
        ("oil_low oil_high", "oil_low oil_high-step00001000", {}),
        ("oil_HN", "oil_HN", {"lora_expert": "high"}),
        ("oil", "oil", {"lora_expert": "both"}),
    ],
)
def test_video_with_the_same_expert_stays_finished(tmp_path, version, before, after, options):
    folder = store_video(make_request(before), tmp_path, version)
    request = make_request(after, **options)
    for plan in (plan_videos(request, folder), plan_column(request, folder, {}, overwrite=False)):
        assert (plan.missing, plan.replaced) == ([], {})


def test_lora_on_either_expert_changes_the_pixels(files):
    options = {"scheduler": "euler", "lora": "hat.safetensors"}
    videos = [run(load_runner(files / "a14b", **options, lora_expert=e)) for e in ("high", "low")]
    videos.append(run(load_runner(files / "a14b", scheduler="euler")))
    for first, second in combinations(videos, 2):
        assert np.abs(first - second).mean() > 2 / 255


def test_loras_that_are_never_loaded_together_are_not_a_pair():
    found = list_experts(None, "a_H a_L ink-high-studio ink-low-studio")
    assert found == [[], *[[BOTH]] * 4]


def test_unrelated_loras_go_to_both_experts():
    assert list_experts("hat", "dog") == [[BOTH], [BOTH, BOTH]]


@pytest.mark.slow
def test_ambiguous_pair_needs_an_expert_only_if_the_model_has_two():
    with pytest.raises(ConfigError, match="--lora-expert"):
        list_experts("a_H", "a_L")
    with pytest.raises(ConfigError, match="--lora-expert"):
        resolve_requests("seed=1,2", model="a14b", lora=["a_H.safetensors", "a_L.safetensors"])
    assert list_experts("a_H", "a_L", lora_expert="high") == [[HIGH], [HIGH, LOW]]
    assert list_experts("a_H", "a_L", lora_expert="both") == [[BOTH], [BOTH, BOTH]]
    assert list_experts("a_H", "a_L", "wan") == [[HIGH], [HIGH, HIGH]]


@pytest.mark.parametrize(
    ("axes", "typed", "expected"),
    [
        (["lora_strength=0,0.5,1"], {}, [(8, 1)] * 3),
        (["lora_strength=0.25,0.5"], {}, [(50, 3)] * 2),
        (["lora_strength=0.5,1"], {"guidance_scale": 2}, [(8, 2)] * 2),
        (["steps=default,5", "lora_strength=0.5,1"], {}, [(8, 1), (8, 1), (5, 1), (5, 1)]),
        ([f"lora=none,{DISTILLATION}", "lora_strength=0.5,1"], None, [(8, 1)] * 3),
        ([f"lora=none,{DISTILLATION}"], None, [(50, 3), (8, 1)]),
    ],
)
def test_strength_sweep_has_the_same_steps_and_guidance(axes, typed, expected):
    options = {} if typed is None else {"lora": DISTILLATION} | typed
    configs = [request.config for request in resolve_requests(*axes, model="ltx", **options)]
    assert [(c.num_inference_steps, c.guidance_scale) for c in configs] == expected
