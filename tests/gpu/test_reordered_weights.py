"""When a call keeps the channels-last copies of weights that the fused kernels need."""

import copy
import weakref
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from accelerate import cpu_offload_with_hook
from torch.nn.utils import parametrizations
from torch.utils._python_dispatch import TorchDispatchMode

from demo_t2v.call_state import StepObserver
from demo_t2v.core.devices import get_free_memory
from demo_t2v.diffusion import prepared_unet
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.models import kernel_dispatch, weight_copies
from demo_t2v.models.unet import DemoUNet
from demo_t2v.models.weight_copies import count_copied_bytes, keep_copies, reorder_weight
from helpers.kernel_pipelines import STEPS, TIMELINE, add_lora, generate_videos
from helpers.pipelines import latents_of
from helpers.triton_kernels import SMALL_UNET, relative_error


class Reorderings(TorchDispatchMode):
    """Counts how often each of a UNet's weights is reordered, by us or inside a convolution."""

    def __init__(self, unet):
        super().__init__()
        self.names = {
            weight.data_ptr(): name
            for name, weight in unet.named_parameters()
            if weight.shape[2:].numel() > 1
        }
        self.counts = Counter()

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        name = operation.overloadpacket.__name__
        if name in ("clone", "_to_copy", "convolution"):
            source = args[1 if name == "convolution" else 0]
            if source.data_ptr() in self.names:
                self.counts[self.names[source.data_ptr()]] += 1
        return operation(*args, **(kwargs or {}))


def count_reorderings(pipe, **options):
    """Return the distinct numbers of times that a call reorders a weight."""
    with Reorderings(pipe.unet) as found:
        latents_of(pipe, **options)
    return {found.counts[name] for name in found.names.values()}


def do_nothing(_pipe, _step, _timestep, tensors):
    return tensors


def has_copies():
    return bool(weight_copies._kept.get())


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"prompt": ["a car falls", "a fish"]},
        {"bypass_guidance_scale": 1.0},
        TIMELINE | {"window_stride": 2},
        {"output_attention": True},
        {"callback_on_step_end": StepObserver(do_nothing)},
    ],
    ids=["plain", "batch", "bypass", "windows", "attention maps", "observer"],
)
def test_call_reorders_each_weight_once(pipe, options):
    assert count_reorderings(pipe, **options) == {1}
    expected = latents_of(pipe, **options)
    pipe.spare_memory = 0
    assert torch.equal(latents_of(pipe, **options), expected)


@pytest.mark.parametrize("feature", ["lora", "step cache", "model offloading"])
def test_copies_are_kept_with_other_features(pipe, feature):
    if feature == "lora":
        add_lora(pipe)
    elif feature == "step cache":
        pipe.enable_cache(CacheConfig("deep"))
    else:
        cpu_offload_with_hook(pipe.unet, pipe.device)
        pipe.unet.to(pipe.vae.device)
    assert count_reorderings(pipe) == {1}


@torch.no_grad()
def test_copies_cover_the_samplers_and_take_the_counted_memory(pipe):
    levels = {"block_out_channels": (64, 64), "attention": (False, False)}
    unet = DemoUNet(**SMALL_UNET | levels).to(pipe.device, pipe.dtype)
    unet.fused_kernels = True
    sample, text = (unet.conv_in.weight.new_ones(size) for size in [(1, 4, 2, 4, 4), (1, 2, 16)])
    with keep_copies(copies := {}), Reorderings(unet) as found:
        for _ in range(2):
            unet(sample, 1, text, text)
    assert found.counts == dict.fromkeys(found.names.values(), 1)
    assert {"downsamplers", "upsamplers"} <= set(".".join(found.counts).split("."))
    new = [kept for weight, kept in copies.items() if kept.data_ptr() != weight.data_ptr()]
    assert sum(kept.nbytes for kept in new) == count_copied_bytes(unet)


@pytest.mark.parametrize("limit", ["plan", "free memory"])
@pytest.mark.parametrize(("missing", "expected"), [(0, {1}), (1, {STEPS})])
def test_copies_are_kept_only_if_they_fit(pipe, monkeypatch, limit, missing, expected):
    available = count_copied_bytes(pipe.unet) - missing
    if limit == "plan":
        pipe.spare_memory = available
    else:
        size = pipe.unet.config.sample_size
        guided = torch.empty(2, 4, pipe.unet.config.sample_frames, size, size, dtype=pipe.dtype)
        available += prepared_unet.bound_activations(pipe.unet, guided)
        monkeypatch.setattr(prepared_unet, "get_free_memory", lambda _: available)
    assert count_reorderings(pipe) == expected


@pytest.mark.parametrize("when", ["between calls", "in a callback", "in a hook"])
@pytest.mark.parametrize("target", ["conv2.weight", "conv2.lora_A.default.weight"])
def test_weight_that_changes_unseen_takes_effect(pipe, when, target):
    def run(pipe):
        def flip(*args):
            for name, weight in pipe.unet.named_parameters():
                if name.endswith(target):
                    weight.data.neg_()
            return args[-1] if when == "in a callback" else None

        if when == "between calls":
            latents_of(pipe, num_inference_steps=2)
            flip()
        elif when == "in a hook":
            pipe.unet.register_forward_hook(flip)
        return latents_of(pipe, callback_on_step_end=flip if when == "in a callback" else None)

    add_lora(pipe)
    without_copies = copy.deepcopy(pipe)
    without_copies.spare_memory = 0
    unchanged, actual = latents_of(pipe), run(pipe)
    assert torch.equal(actual, run(without_copies))
    assert relative_error(actual, unchanged) > 1e-3


def test_weight_that_each_pass_computes_is_not_kept():
    conv = parametrizations.weight_norm(torch.nn.Conv2d(2, 2, 3))
    with keep_copies(copies := {}):
        assert torch.equal(reorder_weight(conv.weight), conv.weight)
    assert not copies


def test_copies_are_freed_before_decoding(pipe):
    kept, alive = [], []

    def watch(pipe, _step, _timestep, tensors):
        kept[:] = map(weakref.ref, pipe.call_state.denoiser.prepared._copies.values())
        return tensors

    pipe.vae.decoder.register_forward_pre_hook(lambda *_: alive.extend(ref() for ref in kept))
    latents_of(pipe, output_type="pt", callback_on_step_end=StepObserver(watch))
    assert kept
    assert all(tensor is None or isinstance(tensor, torch.nn.Parameter) for tensor in alive)


@pytest.mark.parametrize("feature", ["plain", "step cache", "attention maps"])
def test_pass_without_memory_is_repeated_without_the_copies(pipe, monkeypatch, feature):
    if feature == "step cache":
        pipe.enable_cache(CacheConfig("deep"))
    options = {"output_attention": feature == "attention maps", "output_type": "latent"}

    def run():
        return pipe("a car falls", generator=torch.Generator().manual_seed(0), **options)

    expected, run_layers, failures = run(), DemoUNet._run_layers, []

    def fail_next_to_the_copies(*args):
        output = run_layers(*args)
        if has_copies():
            failures.append(1)
            raise torch.OutOfMemoryError("out of memory")
        return output

    monkeypatch.setattr(DemoUNet, "_run_layers", fail_next_to_the_copies)
    assert all(map(torch.equal, run().to_tuple(), expected.to_tuple()))
    assert len(failures) == 1


@pytest.mark.parametrize("error", [torch.OutOfMemoryError("out of memory"), RuntimeError("a bug")])
def test_pass_is_not_repeated_if_the_copies_are_not_at_fault(pipe, monkeypatch, error):
    attempts = []

    def fail(*_):
        attempts.append(kernel_dispatch.get_active_kernels())
        raise error

    monkeypatch.setattr(DemoUNet, "_run_layers", fail)
    with pytest.raises(type(error)):
        latents_of(pipe)
    assert len(attempts) == 1


@pytest.mark.parametrize(
    ("kind", "message"),
    [(torch.OutOfMemoryError, "out of memory"), (RuntimeError, "CUBLAS_STATUS_ALLOC_FAILED")],
)
def test_batch_is_repeated_whole_if_memory_runs_out_between_passes(pipe, kind, message):
    steps, activations = [], []

    def preview(step):
        if pipe.call_state.denoiser.prepared.holds_memory:
            tensor = torch.ones(1)
            activations.append(weakref.ref(tensor))
            raise kind(message)
        steps.append((step.number, len(step.latents), activations[0]()))

    expected = generate_videos(pipe, 2, fused_kernels=True)
    actual = generate_videos(pipe, 2, preview, fused_kernels=True)
    assert steps == [(number + 1, 2, None) for number in range(STEPS)]
    assert np.array_equal(actual, expected)


def test_free_memory_excludes_other_programs_and_live_tensors(monkeypatch):
    gpu = SimpleNamespace(
        get_device_properties=lambda _: SimpleNamespace(name="GPU", total_memory=100),
        mem_get_info=lambda _: (40, 100),
        memory_reserved=lambda _: 30,
        memory_allocated=lambda _: 25,
    )
    monkeypatch.setattr(torch, "get_device_module", lambda _: gpu)
    assert get_free_memory(torch.device("cuda:0")) == 45
