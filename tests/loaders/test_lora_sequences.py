"""After any sequence of LoRA calls, the model equals one whose weights were merged by hand.

To try more sequences, set `LORA_SEEDS` and pass `-m extended`.
"""

import os
import random
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import Tensor

from demo_t2v.core.errors import UserError
from helpers.lora_families import FAMILIES, LAYERS, NORM, build, generate, get_layer, make_lora
from helpers.loras import denoise, make_adapted, make_pipeline
from helpers.pipelines import differ

NAMES = ("style", "camera", "speed")


@torch.no_grad()
def measure(pipe: Any, family: str) -> dict[str, Tensor]:
    """Return the weights with which the layers really compute."""
    weights = {NORM: get_layer(pipe, NORM).weight.clone()} if family == "Wan" else {}
    for name in LAYERS[family]:
        layer = get_layer(pipe, name)
        inputs = torch.eye(layer.in_features)
        weights[name] = (layer(inputs) - layer(0 * inputs)).T
    return weights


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
        names = rng.sample(loaded, rng.randint(0, len(loaded)))
        state.activate({name: rng.choice((0.0, 0.5, 1.0, -1.5)) for name in names})
        pipe.set_adapters(names, [*state.active.values()])
        state.is_enabled = True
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
@pytest.mark.parametrize("family", FAMILIES)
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


@pytest.mark.parametrize("is_fused", [False, True])
def test_scale_of_a_wan_call_applies_to_that_call(is_fused: bool) -> None:
    pipe = deepcopy(build("Wan"))
    base = generate(pipe)
    pipe.load_lora_weights(make_lora("Wan", 1)[0], "style")
    full = generate(pipe)
    pipe.set_adapters("style", 0.5)
    half = generate(pipe)
    assert differ(half, full)
    if is_fused:
        pipe.fuse_lora()
    for scale, expected in ((0, base), (2, full), (1, half)):
        found = generate(pipe, attention_kwargs={"scale": scale})
        torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_request_gets_its_own_loras(family: str) -> None:
    pipe = deepcopy(build(family))
    pipe.set_adapters([])
    base = generate(pipe)
    pipe.load_lora_weights(make_lora(family, 1)[0], "style")
    adapted = generate(pipe)
    assert differ(adapted, base)
    pipe.fuse_lora()
    pipe.set_adapters([])
    assert torch.equal(generate(pipe), base)
    assert pipe.get_active_adapters() == []
    pipe.disable_lora()
    pipe.set_adapters(["style"])
    assert torch.equal(generate(pipe), adapted)


def test_unknown_name_leaves_the_loras_disabled() -> None:
    pipe = make_adapted()
    pipe.disable_lora()
    with pytest.raises(ValueError, match="missing"):
        pipe.set_adapters(["missing"])
    assert torch.equal(denoise(pipe), denoise(make_pipeline()))


@pytest.mark.parametrize(("family", "name"), [("DEMO", "unet"), ("Wan", "transformer")])
def test_loras_of_a_compiled_component_can_be_switched(family: str, name: str) -> None:
    pipe = deepcopy(build(family))
    base = measure(pipe, family)
    pipe.load_lora_weights(make_lora(family, 2)[0], "style")
    adapted = measure(pipe, family)
    setattr(pipe, name, torch.compile(getattr(pipe, name), backend="eager"))
    for change, expected in (
        (lambda: pipe.set_adapters([]), base),
        (lambda: pipe.set_adapters("style"), adapted),
        (pipe.disable_lora, base),
        (pipe.enable_lora, adapted),
        (lambda: pipe.delete_adapters("style"), base),
    ):
        change()
        torch.testing.assert_close(measure(pipe, family), expected)


def test_methods_of_a_component_also_change_a_fused_lora() -> None:
    pipe = deepcopy(build("Wan"))
    pipe.load_lora_weights(make_lora("Wan", 1)[0], "style")
    expected = generate(pipe, attention_kwargs={"scale": 0.5})
    pipe.fuse_lora()
    pipe.transformer.set_adapters("style", 0.5)
    torch.testing.assert_close(generate(pipe), expected, atol=1e-4, rtol=0)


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


@pytest.mark.parametrize("family", FAMILIES)
def test_loading_leaves_the_global_random_state_alone(family: str) -> None:
    pipe = deepcopy(build(family))
    state = torch.get_rng_state()
    pipe.load_lora_weights(make_lora(family, 0)[0])
    assert torch.equal(torch.get_rng_state(), state)
