"""Model and group offloading. Importing this module imports torch."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import torch
from diffusers.hooks import apply_group_offloading

from demo_t2v.backbones.activations import TEXT_ENCODER
from demo_t2v.config.inference import TRANSFORMERS
from demo_t2v.core.devices import SHARED_MEMORY
from demo_t2v.core.errors import ModelError
from demo_t2v.weights.offload_mixin import offload_groups, remove_group_offloading

if TYPE_CHECKING:
    from demo_t2v.backbones.motion_prompts import MotionPromptMixin
    from demo_t2v.pipeline import DemoPipeline


def check_offload(offload: str, device: str) -> None:
    """Raise ModelError if CPU offloading is unavailable."""
    kind = device.partition(":")[0]
    if kind in SHARED_MEMORY:
        raise ModelError(
            f"`--offload {offload}` requires a GPU with dedicated memory. Use `--offload none` on "
            f"{kind}."
        )


def enable_model_offload(pipeline: DemoPipeline | MotionPromptMixin, device: torch.device) -> None:
    """Keep one component on `device` at a time, even when the VAE encodes an input image.

    diffusers offloads only a component's predecessor in text-to-video order. The text encoder would
    therefore stay on the GPU while the VAE encodes, and the VAE while the transformer runs.
    """
    pipeline.enable_model_cpu_offload(device=device)
    if not hasattr(pipeline, "transformers"):  # DEMO has no input image
        return
    vae, encode = pipeline.vae, pipeline.vae.encode

    def offload_others(network: torch.nn.Module, *_: Any) -> None:
        for hook in pipeline._all_hooks:
            if hook.model is not network and next(hook.model.parameters()).device.type != "cpu":
                hook.offload()

    def encode_alone(*args: Any, **kwargs: Any) -> Any:
        offload_others(vae)
        return encode(*args, **kwargs)

    vae.encode = encode_alone
    cleanup = _get_cleanup(pipeline)
    cleanup.callback(setattr, vae, "encode", encode)
    for transformer in pipeline.transformers.values():
        cleanup.enter_context(transformer.register_forward_pre_hook(offload_others))


def enable_group_offload(pipeline: DemoPipeline | MotionPromptMixin, device: torch.device) -> None:
    """Keep the weights in CPU memory, and move each module to `device` only while it runs.

    The transformers are moved one block at a time, and the text encoder one layer at a time. Each
    remaining component is moved as a whole, because offloading the VAE by layer would transfer its
    weights again for every tile and latent frame.
    """
    from accelerate import cpu_offload_with_hook  # slow to import

    hooks: list[Any] = []
    cleanup = _get_cleanup(pipeline)

    def offload_whole_components(*_: Any) -> None:
        for hook in hooks:
            hook.offload()

    order = pipeline.model_cpu_offload_seq.split("->")
    for name in dict.fromkeys([*order, *pipeline.components]):
        network = getattr(pipeline, name, None)
        if not isinstance(network, torch.nn.Module):
            continue
        if name in TRANSFORMERS:
            apply_group_offloading(network, device, num_blocks_per_group=1)
        elif name == TEXT_ENCODER:
            apply_group_offloading(network, device, offload_type="leaf_level")
        else:
            previous = hooks[-1] if hooks else None
            hooks.append(cpu_offload_with_hook(network, device, prev_module_hook=previous)[1])
            continue
        cleanup.callback(remove_group_offloading, network)
        cleanup.enter_context(network.register_forward_pre_hook(offload_whole_components))


def release_interrupted_call(pipeline: Any) -> None:
    """Free the device memory that a pipeline call releases only if it runs to its end."""
    if hasattr(pipeline.vae, "clear_cache"):  # Wan's VAE caches the features of earlier frames
        pipeline.vae.clear_cache()
    pipeline.maybe_free_model_hooks()
    for network in pipeline.components.values():
        if isinstance(network, torch.nn.Module):
            offload_groups(network)


def disable_offload(pipeline: Any) -> None:
    """Remove the hooks of every offloading strategy, and move the pipeline to the CPU."""
    _get_cleanup(pipeline).close()
    pipeline.remove_all_hooks()
    pipeline.to("cpu", silence_dtype_warnings=True)


def _get_cleanup(pipeline: DemoPipeline | MotionPromptMixin) -> ExitStack:
    """Return the stack that removes the hooks that diffusers' `remove_all_hooks` leaves."""
    cleanup: ExitStack = vars(pipeline).setdefault("_offload_cleanup", ExitStack())
    return cleanup
