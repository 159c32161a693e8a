"""What follows from a LoRA's name or strength is the same in all columns of a comparison."""

import pytest
from diffusers import LTXPipeline

from demo_t2v.cli.videos import build_jobs
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError
from demo_t2v.inference.axes import parse_axis
from demo_t2v.inference.comparison import resolve_columns
from demo_t2v.inference.sweep import Sweep
from helpers.backbone_runs import save_wan, wide_transformer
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
    for seed, name in enumerate(("ink-high-studio", "ink-low-studio", "a_H", "a_L", "hat", "dog")):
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
    found = list_experts("ink-low-studio", "dog ink-high-studio")
    assert found == [[LOW], [LOW, BOTH], [LOW, HIGH]]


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
