"""Compare the Triton kernels with their references, before a process first uses them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from demo_t2v.core.errors import KernelError
from demo_t2v.models import ops
from demo_t2v.models.device_layers import attend_with_matmuls
from demo_t2v.models.kernel_dispatch import Kernels

Example = tuple[Callable[..., Any], tuple[Any, ...]]
"""An operation of `models.ops` with its arguments."""

_TOLERANCE: Final = 2.0
"""The relative error that the self-test accepts, in units of the dtype's epsilon."""


def run_self_test(kernels: Kernels) -> Kernels:
    """Compare each result and gradient with float32, and record a failure in `kernels`."""
    # A new thread has none of the caller's modes, such as autocast or gradient checkpointing.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(_compare_examples, kernels).result()
    return kernels


def _compare_examples(kernels: Kernels) -> None:
    tolerance = _TOLERANCE * torch.finfo(kernels.dtype).eps
    torch.set_grad_enabled(kernels.has_gradients)
    for operation, arguments in make_examples(kernels.device, kernels.dtype, kernels.has_gradients):
        try:
            with kernels.activate():
                actual = evaluate(partial(kernels.run, operation.__name__), arguments)
        except KernelError as error:
            kernels.failure = error.reason
        if kernels.has_failed:
            return
        # The CPU's result does not depend on TF32 or on the GPU's libraries.
        on_cpu = [x.cpu().float() if _is_float(x) else x for x in arguments]
        on_cpu = [x.cpu() if isinstance(x, Tensor) else x for x in on_cpu]
        is_attention = operation is ops.short_attention  # a chosen backend may not run on a CPU
        expected = evaluate(attend_with_matmuls if is_attention else operation, on_cpu)
        is_correct = len(actual) == len(expected) and all(
            (result.cpu().float() - reference).norm() <= tolerance * reference.norm()
            for result, reference in zip(actual, expected, strict=True)
        )
        if not is_correct:
            kernels.failure = f"{operation.__name__} gave a wrong result"
            return


def evaluate(function: Callable[..., Any], arguments: Sequence[Any]) -> list[Tensor]:
    """Return the outputs of `function` and, if gradients are enabled, those of all its inputs."""
    has_gradients = torch.is_grad_enabled()
    arguments = [x.detach().requires_grad_(has_gradients) if _is_float(x) else x for x in arguments]
    result = function(*arguments)
    if result is None:
        return []
    outputs = list(result) if isinstance(result, tuple) else [result]
    if not has_gradients:
        return outputs
    generator = torch.Generator().manual_seed(0)
    # Every dtype represents these values exactly.
    weights = [torch.randn(y.shape, generator=generator).bfloat16().to(y) for y in outputs]
    gradients = torch.autograd.grad(outputs, [*filter(_is_float, arguments)], weights)
    return [tensor.detach() for tensor in (*outputs, *gradients)]


def make_examples(device: torch.device, dtype: torch.dtype, has_gradients: bool) -> list[Example]:
    """Return each operation with arguments that compile the variants of the official model."""
    generator = torch.Generator().manual_seed(0)  # the caller's random state must not change

    def draw(*shape: int) -> Tensor:
        values = torch.randn(shape, generator=generator, device="cpu")
        return values.to(device, dtype)

    frames, tokens, text = draw(2, 320, 7, 11), draw(2, 9, 320), (2, 2, 77, 64)
    cross_attention = draw(2, 2, 70, 64), draw(*text), draw(*text)
    token_index = torch.tensor([3, 76], device=device)
    examples: list[Example] = [
        (ops.group_norm, (frames, 32, draw(320), draw(320), 1e-5, draw(2, 320), True)),
        (ops.add_layer_norm, (tokens, draw(2, 9, 320), draw(320), draw(320), 1e-5)),
        (ops.geglu, (tokens,)),
        (ops.add_with_bias, (frames, draw(2, 320, 7, 11), draw(320))),
        (ops.short_attention, cross_attention),
        (ops.short_attention, tuple(draw(3, 2, 2, 16, 64))),
    ]
    if has_gradients:
        examples.append((ops.attention_with_map, (*cross_attention, token_index, torch.float32)))
    return examples


def _is_float(argument: object) -> bool:
    return isinstance(argument, Tensor) and argument.is_floating_point()
