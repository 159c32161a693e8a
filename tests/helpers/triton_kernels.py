"""Checks of the Triton kernels, for a real GPU or for Triton's interpreter in a subprocess.

python -m helpers.triton_kernels interpret      # with TRITON_INTERPRET=1
python -m helpers.triton_kernels compile 80 90  # for these compute capabilities, without a GPU
"""

import copy
import json
import sys
from collections import Counter
from types import SimpleNamespace

import torch

from demo_t2v.models import fused_kernels, ops
from demo_t2v.models.kernel_dispatch import Kernels
from demo_t2v.models.unet import DemoUNet

SMALL_UNET = {
    "sample_size": 2,
    "sample_frames": 3,
    "block_out_channels": (64,),
    "layers_per_block": 1,
    "attention": (True,),
    "cross_attention_dim": 16,
    "num_input_heads": 1,
    "norm_num_groups": 2,
}


class CountingKernels(Kernels):
    """Counts the operations that ran as kernels."""

    def __init__(self, device, dtype):
        super().__init__(torch.device(device), dtype)
        self.counts = Counter()

    def run(self, name, *args):
        result = super().run(name, *args)
        self.counts[name] += result is not None
        return result


def randomize(model):
    """Give every layer a gain near 1, including the layers that start at zero."""
    for name, weight in model.named_parameters():
        if weight.ndim > 1:
            weight.data.normal_(0, 0.7 * weight[0].numel() ** -0.5)
        else:
            weight.data.normal_(float(name.endswith("weight")), 0.2)
    return model.eval().requires_grad_(False)


def relative_error(actual, expected):
    return float((actual.double() - expected.double()).norm() / expected.double().norm())


def list_cases(device, dtype):
    """Return each operation with arguments whose sizes fill no tile exactly."""
    torch.manual_seed(0)

    def draw(*shape, mean=0.0, std=1.0):
        return (torch.randn(shape) * std + mean).to(device, dtype)

    def norm(x, groups, offset, silu):
        return ops.group_norm, (x, groups, draw(x.shape[1]), draw(x.shape[1]), 1e-5, offset, silu)

    def layer_norm(x, update):
        return ops.add_layer_norm, (x, update, draw(x.shape[-1]), draw(x.shape[-1]), 1e-5)

    def attend(queries, keys, std=1.0):
        tensors = (draw(2, length, 3, 64, std=std) for length in (queries, keys, keys))
        return ops.short_attention, tuple(x.transpose(1, 2) for x in tensors)

    rows = draw(2, 13, 11, 80).permute(0, 3, 1, 2)
    return {
        "group norm": norm(rows, 4, None, False),
        "group norm, channels first": norm(draw(1, 24, 3, 5), 8, draw(24), True),
        "group norm, large mean": norm(rows + 200, 4, draw(2, 80), True),
        "group norm, large values": norm(rows * 5000, 2, draw(80), False),
        "group norm, several tiles per part": norm(draw(1, 8, 70, 67), 1, None, True),
        "group norm, one position": norm(draw(3, 128, 1, 1), 1, None, False),
        "layer norm": layer_norm(draw(3, 7, 80), None),
        "layer norm, large mean": layer_norm(draw(21, 80, mean=200), None),
        "layer norm with a sum": layer_norm(draw(7, 3, 320).transpose(0, 1), draw(3, 7, 320)),
        "layer norm, wide": layer_norm(draw(3, 1280), draw(3, 1280)),
        "geglu": (ops.geglu, (draw(3, 13, 144, std=3),)),
        "sum with a bias": (ops.add_with_bias, (rows, draw(2, 80, 13, 11), draw(80))),
        "attention, one key": attend(1, 1),
        "attention, frames": attend(13, 13),
        "attention, long clip": attend(24, 24),
        "attention, text": attend(70, 77),
        "attention, most keys": attend(5, 128),
        "attention, large scores": attend(65, 64, std=6),
    }


@torch.no_grad()
def measure_errors(device, dtype):
    """Return the error of each case against float64, in units of the dtype's epsilon."""
    kernels, errors = Kernels(torch.device(device), dtype), {}
    for name, (operation, arguments) in list_cases(device, dtype).items():
        with kernels.activate():
            actual = kernels.run(operation.__name__, *arguments)
        assert actual is not None, name
        expected = operation(*(x.double() if torch.is_tensor(x) else x for x in arguments))
        pairs = (
            zip(actual, expected, strict=True) if type(actual) is tuple else [(actual, expected)]
        )
        errors[name] = max(relative_error(*pair) for pair in pairs) / torch.finfo(dtype).eps
    return errors


@torch.no_grad()
def interpret():
    """Run the cases, the self-test and a small UNet in the interpreter, which lacks bfloat16."""
    device, dtype = torch.device("cpu"), torch.float16
    errors = measure_errors(device, dtype)
    kernels = CountingKernels(device, dtype)
    passed = not fused_kernels.run_self_test(Kernels(device, dtype)).has_failed
    unet = torch.nn.Module.half(randomize(DemoUNet(**SMALL_UNET)))
    sample = torch.randn(1, 4, 3, 1, 2).repeat(2, 1, 1, 1, 1)
    content, motion = torch.randn(2, 5, 16), torch.randn(2, 3, 5, 16)

    def predict(model):
        tensors = (x.half().to(model.dtype) for x in (content, motion))
        return model(sample.half().to(model.dtype), 500, *tensors, num_conditions=2).sample

    expected = predict(copy.deepcopy(unet).double())
    unet_errors = {"pytorch": relative_error(predict(unet), expected)}
    with kernels.activate():
        unet_errors["kernels"] = relative_error(predict(unet), expected)
    found = {"cases": errors, "self_test": passed, "unet": unet_errors, "counts": kernels.counts}
    return found | {"unsupported": run_unsupported_shapes(CountingKernels(device, dtype))}


def run_unsupported_shapes(kernels):
    """Return the names of the kernels that launched although their shapes do not fit."""

    def ones(*shape):
        return torch.ones(shape, dtype=kernels.dtype)

    x, weight = ones(2, 256, 1, 1), ones(256)
    kernels.run("group_norm", x, 1, weight, weight, 1e-5, None, False)
    kernels.run("group_norm", x, 4, weight[:8], weight[:8], 1e-5, None, False)
    kernels.run("group_norm", x, 4, weight, weight, 1e-5, ones(1, 256), False)
    kernels.run("add_layer_norm", ones(1, 4096), None, ones(4096), ones(4096), 1e-5)
    kernels.run("add_layer_norm", ones(2, 256), ones(1, 256), weight, weight, 1e-5)
    kernels.run("add_with_bias", x, x[:1], weight)
    kernels.run("geglu", ones(2, 7))
    kernels.run("short_attention", *ones(3, 1, 1, 4, 24))
    kernels.run("short_attention", *ones(3, 1, 1, 129, 64))
    kernels.run("short_attention", ones(2, 1, 4, 64), *ones(2, 1, 1, 4, 64))
    assert not kernels.has_failed
    return list(+kernels.counts)


def compile_for(capability):
    """Compile the variants of all cases, and return the shared memory of each in bytes."""
    from triton.backends.compiler import GPUTarget
    from triton.runtime import driver, jit

    from demo_t2v import kernels

    driver.set_active(
        SimpleNamespace(
            get_current_device=lambda: capability,  # Triton keeps a cache per device
            get_current_stream=lambda _: 0,
            get_current_target=lambda: GPUTarget("cuda", capability, 32),
        )
    )
    run, shared = jit.JITFunction.run, {}

    def only_compile(self, *args, grid, **options):
        kernel = run(self, *args, grid=grid, **options | {"warmup": True})
        shared[f"{self.__name__} {kernel.hash[:8]}"] = kernel.metadata.shared

    jit.JITFunction.run = only_compile
    for dtype in (torch.float16, torch.bfloat16):
        for operation, arguments in fused_kernels.make_examples(torch.device("cpu"), dtype):
            getattr(kernels, operation.__name__)(*arguments)
    jit.JITFunction.run = run
    return shared


if __name__ == "__main__":
    if sys.argv[1] == "interpret":
        print(json.dumps(interpret()))
    else:
        print(json.dumps({name: compile_for(int(name)) for name in sys.argv[2:]}))
