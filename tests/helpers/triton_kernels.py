"""Checks of the Triton kernels, for a real GPU or for Triton's interpreter in a subprocess.

python -m helpers.triton_kernels forward             # with TRITON_INTERPRET=1
python -m helpers.triton_kernels backward            # likewise
python -m helpers.triton_kernels self-test           # likewise; the quickest check of the gradients
python -m helpers.triton_kernels compile 90 float16  # for this compute capability, without a GPU
"""

import copy
import json
import sys
from collections import Counter
from functools import partial
from itertools import product
from types import SimpleNamespace

import torch
from torch.utils.checkpoint import checkpoint

from demo_t2v.models import ops
from demo_t2v.models.kernel_dispatch import Kernels
from demo_t2v.models.kernel_self_test import evaluate, make_examples, run_self_test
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

    def __init__(self, device, dtype, has_gradients=False):
        super().__init__(torch.device(device), dtype, has_gradients)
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


def list_cases(device, dtype, has_gradients):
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

    def attend_with_map(queries, keys):
        token_index = torch.tensor([2, -1], device=device)
        return ops.attention_with_map, (*attend(queries, keys)[1], token_index, None)

    def in_float32(case):  # a norm's weights under autocast
        operation, arguments = case
        return operation, [x.float() if getattr(x, "ndim", 0) == 1 else x for x in arguments]

    def unaligned(*shape):  # Triton specializes on pointers that are multiples of 16, and on 1
        return draw(1 + torch.Size(shape).numel())[1:].view(shape)

    rows = draw(2, 13, 11, 80).permute(0, 3, 1, 2)
    cases = {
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
        "group norm, float32 weights": in_float32(norm(rows, 4, draw(80), True)),
        "layer norm, float32 weights": in_float32(layer_norm(draw(7, 80), draw(7, 80))),
        "group norm, unaligned": norm(unaligned(1, 3, 5, 72).movedim(-1, 1), 8, draw(72), True),
        "layer norm, unaligned": layer_norm(unaligned(1, 72), unaligned(1, 72)),
        "geglu, one channel": (ops.geglu, (unaligned(33, 2),)),
        "attention, unaligned": (ops.short_attention, tuple(unaligned(3, 1, 1, 65, 64))),
    }
    if has_gradients:
        # In these cases, some gradients are zero or are sums that cancel.
        for name in ("attention, one key", "group norm, several tiles per part"):
            del cases[name]
        cases["group norm, many rows"] = norm(draw(1, 8, 70, 67), 2, None, True)
        cases["attention, with a map"] = attend_with_map(70, 77)
    return cases


def measure_errors(device, dtype, has_gradients=False):
    """Return each case's largest error against float64, in units of the dtype's epsilon."""
    kernels, errors = Kernels(torch.device(device), dtype, has_gradients), {}
    for name, (operation, arguments) in list_cases(device, dtype, has_gradients).items():
        exact = [
            x.double() if torch.is_tensor(x) and x.is_floating_point() else x for x in arguments
        ]
        with torch.set_grad_enabled(has_gradients):
            with kernels.activate():
                actual = evaluate(partial(kernels.run, operation.__name__), arguments)
            assert actual, (name, kernels.failure)
            pairs = zip(actual, evaluate(operation, exact), strict=True)
        largest = torch.tensor([relative_error(*pair) for pair in pairs]).max()  # keeps NaN
        errors[name] = float(largest) / torch.finfo(dtype).eps
    return errors


def run_unet(unet, has_gradients):
    """Return a small UNet's prediction, or its gradients with checkpointing and the maps."""
    torch.manual_seed(0)
    sample = torch.randn(1, 4, 3, 1, 2).repeat(2, 1, 1, 1, 1)
    inputs = sample, torch.randn(2, 5, 16), torch.randn(2, 3, 5, 16)
    sample, content, motion = (x.half().to(unet.dtype) for x in inputs)
    if not has_gradients:
        return unet(sample, 500, content, motion, num_conditions=2).sample
    unet.requires_grad_().zero_grad()
    unet.enable_gradient_checkpointing()
    output = unet(sample, 500, content, motion, eot_index=torch.ones(2, 3, dtype=torch.long))
    sum(x.double().square().sum() for x in (output.sample, *output.eot_attention)).backward()
    return torch.cat([weight.grad.flatten() for weight in unet.parameters()])


def interpret(has_gradients):
    """Run the cases, the self-test and a small UNet in the interpreter, which lacks bfloat16."""
    device, dtype = torch.device("cpu"), torch.float16
    torch.set_grad_enabled(has_gradients)
    errors = measure_errors(device, dtype, has_gradients)
    failure = run_self_test(Kernels(device, dtype, has_gradients)).failure
    unet = torch.nn.Module.half(randomize(DemoUNet(**SMALL_UNET)))
    expected = run_unet(copy.deepcopy(unet).double(), has_gradients)
    unet_errors = {"pytorch": relative_error(run_unet(unet, has_gradients), expected)}
    kernels = CountingKernels(device, dtype, has_gradients)
    with kernels.activate():
        unet_errors["kernels"] = relative_error(run_unet(unet, has_gradients), expected)
    if has_gradients:  # the recomputation ends early, inside the kernel that saves last
        x = torch.randn(3, 4, dtype=dtype, requires_grad=True)
        with kernels.activate():
            checkpoint(ops.geglu, x, use_reentrant=False).sum().backward()
    found = {"cases": errors, "failure": failure, "unet": unet_errors, "counts": +kernels.counts}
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


def compile_for(capability, dtypes):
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
        assert options["enable_fp_fusion"]
        kernel = run(self, *args, grid=grid, **options | {"warmup": True})
        shared[f"{self.__name__} {kernel.hash[:8]}"] = kernel.metadata.shared

    jit.JITFunction.run = only_compile
    for dtype, has_gradients in product(dtypes, (False, True)):
        for operation, arguments in make_examples(torch.device("cpu"), dtype, has_gradients):
            with torch.set_grad_enabled(has_gradients):
                evaluate(getattr(kernels, operation.__name__), arguments)
    jit.JITFunction.run = run
    return shared


if __name__ == "__main__":
    if sys.argv[1] == "compile":
        capability, *names = sys.argv[2:]
        print(json.dumps(compile_for(int(capability), [getattr(torch, name) for name in names])))
    elif sys.argv[1] == "self-test":
        tested = run_self_test(CountingKernels("cpu", torch.float16, has_gradients=True))
        print(json.dumps({"failure": tested.failure, "counts": +tested.counts}))
    else:
        print(json.dumps(interpret(has_gradients=sys.argv[1] == "backward")))
