"""Load a pipeline from a folder and move it to a device. Importing this module imports torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import diffusers
import torch

from demo_t2v.backbones.specs import get_spec
from demo_t2v.core.devices import check_dtype
from demo_t2v.core.errors import ModelError, summarize_error
from demo_t2v.core.messages import silence_library_logs, warn_once
from demo_t2v.loaders.components import DTYPE
from demo_t2v.loaders.model_folder import infer_variant, list_component_folders
from demo_t2v.loaders.offloading import check_offload, enable_group_offload, enable_model_offload
from demo_t2v.loaders.weight_variants import check_safetensors, list_variant_weight_files
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.custom_weights import ValidatedLora, apply_loras
from demo_t2v.weights.single_file import TransformerFile, load_connectors, load_single_file

if TYPE_CHECKING:
    from demo_t2v.backbones.motion_prompts import MotionPromptMixin


def load_pipeline_folder(
    folder: Path,
    base: Path | None,
    kind: str,
    device: str,
    precision: str,
    offload: str,
    without: Sequence[str],
    loaded: Mapping[str, Any] | None = None,
) -> Any:
    """Load the pipeline in `folder` on the CPU, skipping the components in `without`.

    For an adapted model, `base` is the folder of its base model. `kind` is the pipeline class named
    in `model_index.json`. `loaded` holds preloaded components to use instead of those in the
    folder. Raises UserError if the model cannot be read or the device does not support `precision`
    or `offload`.
    """
    if offload != "none":
        check_offload(offload, device)
    check_dtype(device, precision)
    silence_library_logs()
    variant = infer_variant(base or folder)
    spec = get_spec({"_class_name": kind}, folder)
    without = (*without, *spec.unused_components)
    unread = (*without, *(loaded or ()))
    for component in list_component_folders(base or folder):
        if component.name not in unread:
            check_safetensors(list_variant_weight_files(component, variant))
    pipeline_class: Any = DemoPipeline
    dtype: Any = getattr(torch, precision)
    if base:  # merge the LoRA in float32 before casting
        dtype = {"default": dtype, "unet": torch.float32}
    if spec.motion_pipeline is not None:
        from demo_t2v import motion_pipelines  # the Wan and LTX pipelines are slow to import

        pipeline_class = getattr(motion_pipelines, spec.motion_pipeline)
    if spec.float32_components:
        dtype = {"default": dtype, **dict.fromkeys(spec.float32_components, torch.float32)}
    skipped = dict.fromkeys(
        name for name in without if name not in pipeline_class.foreign_components
    )
    options = {DTYPE: dtype, "variant": variant, **skipped, **(loaded or {})}
    try:
        pipeline = pipeline_class.from_pretrained(folder, **options)
    except ModelError:
        raise
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RuntimeError) as error:
        raise ModelError(f"{folder} cannot be loaded ({summarize_error(error)}).") from error
    if base and pipeline.unet is not None:
        torch.nn.Module.to(pipeline.unet, getattr(torch, precision))  # diffusers' `to` would warn
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def load_backbone(
    folder: Path,
    kind: str,
    device: str,
    precision: str,
    offload: str,
    without: Sequence[str],
    *,
    loras: Sequence[ValidatedLora],
    files: Mapping[str, TransformerFile],
    vae_tiling: bool,
    fp8: bool,
) -> Any:
    """Load a third-party pipeline on the CPU, applying any custom transformer files and LoRAs."""
    if offload != "none":
        check_offload(offload, device)
    has_fp8_file = any(file.quantized_bytes and not file.is_gguf for file in files.values())
    if (fp8 or has_fp8_file) and device.startswith("mps"):
        raise ModelError(
            "The MPS backend does not support fp8 weights. Use a GGUF transformer instead."
        )
    silence_library_logs()
    transformer_class = getattr(diffusers, get_spec({"_class_name": kind}).denoiser_class)
    transformers = {
        name: load_single_file(file, transformer_class, folder / name, getattr(torch, precision))
        for name, file in files.items()
    }
    pipeline = load_pipeline_folder(
        folder, None, kind, device, precision, offload, without, transformers
    )
    for file in files.values():
        if file.has_connectors:
            load_connectors(file, pipeline.connectors)
    apply_loras(pipeline, loras)  # before casting, or peft would store the LoRAs in fp8 too
    if fp8:
        _store_in_fp8(pipeline, files, getattr(torch, precision))
    if vae_tiling:
        pipeline.vae.enable_tiling()
    return pipeline


def _store_in_fp8(pipeline: Any, files: Mapping[str, TransformerFile], dtype: torch.dtype) -> None:
    """Store the weights of the unquantized transformers in fp8, and compute in `dtype`."""
    for name, transformer in pipeline.transformers.items():
        if name in files and files[name].quantized_bytes:
            warn_once(f"--fp8 has no effect on {files[name].path}, which is already quantized.")
        else:
            transformer.enable_layerwise_casting(torch.float8_e4m3fn, dtype)


def move_to_device(pipeline: DemoPipeline | MotionPromptMixin, device: str, offload: str) -> None:
    """Move a pipeline to `device`, or enable CPU offloading."""
    # Pass the device index, or diffusers would put every process on the first device.
    if offload == "none":
        pipeline.to(device)
    elif offload == "model":
        enable_model_offload(pipeline, torch.device(device))
    elif offload == "group":
        enable_group_offload(pipeline, torch.device(device))
    else:
        pipeline.enable_sequential_cpu_offload(device=torch.device(device))
