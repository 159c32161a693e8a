"""After any sequence of LoRA calls, the model equals one whose weights were merged by hand.

To try more sequences, set `LORA_SEEDS` and pass `-m extended`.
"""

import os
import random
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor

from demo_t2v.core.errors import UserError
from demo_t2v.motion_pipelines import LTX2MotionPipeline, LTXMotionPipeline, WanMotionPipeline
from helpers.loras import denoise, make_adapted, make_pipeline
from helpers.pipelines import differ
from helpers.tiny_ltx2 import ltx2_components
from helpers.tiny_video_models import ltx_components, wan_components

NAMES = ("style", "camera", "speed")
TRANSFORMER_LAYERS = ("attn1.to_q", "attn1.to_k", "attn2.to_v")
LAYERS = {
    "DEMO": (
        "unet.time_embedding.linear_1",
        "unet.time_embedding.linear_2",
        "motion_encoder.encoder.layers.0.self_attn.v_proj",
    ),
    "Wan": tuple(f"transformer.blocks.0.{name}" for name in TRANSFORMER_LAYERS),
    "LTX": tuple(f"transformer.transformer_blocks.0.{name}" for name in TRANSFORMER_LAYERS),
    "LTX-2": (
        "transformer.transformer_blocks.0.attn1.to_q",
        "transformer.transformer_blocks.0.audio_attn1.to_k",
        "connectors.text_proj_in",
    ),
}
NORM = "transformer.blocks.0.attn1.norm_q"


@cache
def build(family: str) -> Any:
    if family == "DEMO":
        return make_pipeline()
    if family == "Wan":
        return WanMotionPipeline(**wan_components())
    if family == "LTX-2":
        return LTX2MotionPipeline(**ltx2_components())
    return LTXMotionPipeline(**ltx_components())


def get_layer(pipe: Any, name: str) -> Any:
    component, _, path = name.partition(".")
    return getattr(pipe, component).get_submodule(path)


@torch.no_grad()
def measure(pipe: Any, family: str) -> dict[str, Tensor]:
    """Return the weights with which the layers really compute."""
    weights = {NORM: get_layer(pipe, NORM).weight.clone()} if family == "Wan" else {}
    for name in LAYERS[family]:
        layer = get_layer(pipe, name)
        inputs = torch.eye(layer.in_features)
        weights[name] = (layer(inputs) - layer(0 * inputs)).T
    return weights


def make_lora(family: str, seed: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return a LoRA for two of the three layers, and its update of each weight."""
    generator, tensors, updates = torch.Generator().manual_seed(seed), {}, {}
    for name in LAYERS[family][: seed % 3] + LAYERS[family][seed % 3 + 1 :]:
        out, into = get_layer(build(family), name).weight.shape
        down, up = (torch.randn(size, generator=generator) / 4 for size in ((2, into), (out, 2)))
        tensors |= {f"{name}.lora_A.weight": down, f"{name}.lora_B.weight": up}
        updates[name] = up @ down
    if family == "Wan" and seed % 2:
        shape = get_layer(build(family), NORM).weight.shape
        tensors[f"{NORM}.diff"] = updates[NORM] = torch.randn(shape, generator=generator)
    return tensors, updates


@dataclass
class ByHand:
    """The expected state of a pipeline."""

    base: dict[str, Tensor]
    updates: dict[str, dict[str, Tensor]] = field(default_factory=dict)
    active: dict[str, float] = field(default_factory=dict)
    fused: dict[str, float] = field(default_factory=dict)
    is_enabled: bool = True

    def merge(self, names: Any) -> dict[str, Tensor]:
        weights = dict(self.base)
        for name in names if self.is_enabled else ():
            for key, update in self.updates[name].items():
                weights[key] = weights[key] + self.active[name] * self.fused.get(name, 1) * update
        return weights

    def activate(self, weights: dict[str, float]) -> None:
        self.active = weights
        self.fused = {name: scale for name, scale in self.fused.items() if name in weights}

    def remove(self, names: list[str]) -> None:
        self.base = self.merge(self.fused.keys() & names)
        self.activate({name: w for name, w in self.active.items() if name not in names})
        self.updates = {name: each for name, each in self.updates.items() if name not in names}


def take_step(pipe: Any, family: str, state: ByHand, rng: random.Random) -> str:
    """Make one random call, apply it to `state`, and describe it."""
    loaded, free = [*state.updates], [name for name in NAMES if name not in state.updates]
    actions = ["set", "set", "fuse", "fuse", "unfuse", "disable", "enable", "delete", "unload"]
    action = rng.choice(["load"] * 3 * bool(free) + actions * bool(loaded))
    if action == "load":
        name = rng.choice(free)
        tensors, state.updates[name] = make_lora(family, rng.randrange(12))
        pipe.load_lora_weights(tensors, adapter_name=name)
        state.activate({each: state.active[each] for each in state.fused} | {name: 1.0})
        state.is_enabled = True
    elif action == "set":
        names = rng.sample(loaded, rng.randint(1, len(loaded)))
        state.activate({name: rng.choice((0.0, 0.5, 1.0, -1.5)) for name in names})
        pipe.set_adapters(names, [*state.active.values()])
    elif action == "fuse":
        scale, active = rng.choice((1.0, 1.0, 0.5, 0.0)), [*state.active]
        named = rng.choice([None, None, rng.sample(active, min(1, len(active)))])
        pipe.fuse_lora(lora_scale=scale, adapter_names=named)
        default = [name for name in active if name not in state.fused] or active
        state.fused |= dict.fromkeys(default if named is None else named, scale)
    elif action == "unfuse":
        pipe.unfuse_lora()
        state.fused = {}
    elif action in ("disable", "enable"):
        getattr(pipe, f"{action}_lora")()
        state.is_enabled = action == "enable"
    elif action == "delete":
        pipe.delete_adapters(name := rng.choice(loaded))
        state.remove([name])
    else:
        pipe.unload_lora_weights()
        state.remove(loaded)
    return action


def run_sequence(family: str, seed: int) -> None:
    pipe, rng = deepcopy(build(family)), random.Random(seed)
    state, calls = ByHand(measure(pipe, family)), []
    for _ in range(12):
        calls.append(take_step(pipe, family, state, rng))
        message = f"seed {seed}: {calls}"
        expected = state.merge(state.active)
        torch.testing.assert_close(measure(pipe, family), expected, atol=1e-4, rtol=0, msg=message)
        assert {*pipe.get_active_adapters()} == {*state.active}, message


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(3), id="few"),
        pytest.param(
            range(3, int(os.environ.get("LORA_SEEDS", "12"))),
            id="many",
            marks=pytest.mark.extended,
        ),
    ],
)
@pytest.mark.parametrize("family", LAYERS)
def test_random_sequences_equal_weights_merged_by_hand(family: str, seeds: range) -> None:
    for seed in seeds:
        run_sequence(family, seed)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_unfusing_restores_every_bit_of_the_base(dtype: torch.dtype) -> None:
    pipe = make_adapted().to(dtype)
    expected = make_pipeline().to(dtype).unet.state_dict()
    for weight in (1.0, 7.0, -0.3):
        pipe.fuse_lora()
        pipe.set_adapters("default", weight)
    pipe.unfuse_lora()
    pipe.unload_lora_weights()
    torch.testing.assert_close(pipe.unet.state_dict(), expected, atol=0, rtol=0)


def call_wan(pipe: Any, **options: Any) -> Tensor:
    size = {"height": 32, "width": 32, "num_frames": 5, "num_inference_steps": 1}
    generator = torch.Generator().manual_seed(0)
    return pipe("a car", generator=generator, output_type="latent", **size, **options).frames


@pytest.mark.parametrize("is_fused", [False, True])
def test_scale_of_a_wan_call_applies_to_that_call(is_fused: bool) -> None:
    pipe = deepcopy(build("Wan"))
    base = call_wan(pipe)
    pipe.load_lora_weights(make_lora("Wan", 1)[0], "style")
    full = call_wan(pipe)
    pipe.set_adapters("style", 0.5)
    half = call_wan(pipe)
    assert differ(half, full)
    if is_fused:
        pipe.fuse_lora()
    for scale, expected in ((0, base), (2, full), (1, half)):
        found = call_wan(pipe, attention_kwargs={"scale": scale})
        torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)


def test_methods_of_a_component_also_change_a_fused_lora() -> None:
    pipe = deepcopy(build("Wan"))
    pipe.load_lora_weights(make_lora("Wan", 1)[0], "style")
    expected = call_wan(pipe, attention_kwargs={"scale": 0.5})
    pipe.fuse_lora()
    pipe.transformer.set_adapters("style", 0.5)
    torch.testing.assert_close(call_wan(pipe), expected, atol=1e-4, rtol=0)


def test_impossible_fusions_are_refused_and_change_nothing() -> None:
    pipe = make_adapted(use_dora=True, target_modules=["linear_1", "v_proj"])
    pipe.load_lora_weights(make_lora("DEMO", 1)[0], "other")
    with pytest.raises(UserError, match="set_adapters"):
        pipe.fuse_lora(adapter_names=["default"])
    pipe.set_adapters(["default", "other"])
    expected = denoise(pipe)
    for options, name in (
        ({}, "DoRA"),
        ({"lora_scale": torch.nan}, "lora_scale"),
        ({"components": ["vae"]}, "components"),
    ):
        with pytest.raises(UserError, match=name):
            pipe.fuse_lora(**options)
    assert not pipe.fused_loras
    assert torch.equal(denoise(pipe), expected)


@pytest.mark.parametrize("family", LAYERS)
def test_loading_leaves_the_global_random_state_alone(family: str) -> None:
    pipe = deepcopy(build(family))
    state = torch.get_rng_state()
    pipe.load_lora_weights(make_lora(family, 0)[0])
    assert torch.equal(torch.get_rng_state(), state)
