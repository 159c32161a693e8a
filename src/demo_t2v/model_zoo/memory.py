"""Estimate a model's peak memory and pick the fastest execution plan that fits a budget.

Only the headers of the weight files are read. Activations are estimated by `backbones.activations`,
and `RESERVE` and `OVERHEAD` account for everything else.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from safetensors import SafetensorError, safe_open

from demo_t2v.backbones.activations import DENOISING_COMPONENTS as DENOISING_COMPONENTS
from demo_t2v.backbones.activations import ITEM_BYTES as ITEM_BYTES
from demo_t2v.backbones.activations import TEXT_COMPONENTS as TEXT_COMPONENTS
from demo_t2v.backbones.activations import BatchSpec as BatchSpec
from demo_t2v.backbones.activations import ComponentInfo as ComponentInfo
from demo_t2v.backbones.activations import ComponentInfos as ComponentInfos
from demo_t2v.backbones.specs import DEMO, SPECS, spec_for_networks
from demo_t2v.config import ConfigError
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.devices import SHARED_MEMORY, get_name_and_memory, resolve_device
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.loaders.model_folder import ModelError, components, infer_variant, weight_files
from demo_t2v.model_zoo.model import ModelInfo

Offload = Literal["none", "model", "sequential"]

NETWORKS: Final = tuple(dict.fromkeys(name for spec in SPECS.values() for name in spec.networks))
"""The component names used by any backbone."""
RESERVE: Final[Mapping[str, int]] = {"cpu": 512 << 20, "gpu": 768 << 20}
"""Bytes needed in addition to weights and activations. On the CPU, Python and its libraries use
about 400 MiB. The GPU value, for the driver context and library workspaces, is an unmeasured guess.
"""
OVERHEAD: Final[Mapping[str, float]] = {"cpu": 2.3, "gpu": 1.15}
"""Ratio of device memory usage to the size of the live tensors. On the CPU, convolutions reorder
tensors and the allocator retains memory, so the ratio for `sprites` is 2.2 for workloads from 4
frames at 64x64 up to four 16-frame videos at 128x128. The GPU value is a guess.
"""


@dataclass(frozen=True)
class Plan:
    """An execution plan: the offloading strategy and the number of frames decoded at once."""

    decode_chunk_size: int
    drop_text: bool = False
    offload: Offload = "none"
    whole_videos: bool = False
    """True if the model decodes all frames at once and ignores `decode_chunk_size`."""

    def __str__(self) -> str:
        description = "all parts in memory"
        if self.offload != "none":
            description = f"{self.offload} offload"
        elif self.drop_text:
            description = "text encoders dropped after encoding"
        if self.whole_videos:
            return description
        frames = "1 frame" if self.decode_chunk_size == 1 else f"{self.decode_chunk_size} frames"
        return f"{description}, {frames} decoded at once"


def read_networks(folder: Path) -> dict[str, ComponentInfo]:
    """Describe the components of the model in `folder` from file headers, or raise ModelError."""
    model = ModelInfo.read(str(folder), folder)
    kinds = {name: kind for name, _, kind in components(model.index)}
    names = [name for name in model.spec.networks if name in kinds]
    return {name: _read_network(model.components / name, kinds[name]) for name in names}


def iter_plans(
    decode_chunk_size: int, device: str, networks: ComponentInfos | None = None
) -> Iterator[Plan]:
    """Yield all plans that decode at most `decode_chunk_size` frames at once, fastest first.

    Wan and LTX-Video decode whole videos and encode all prompts up front. Devices that share memory
    with the CPU have no offloading plans. No plan uses half precision to save memory, because it is
    much slower on CPUs without native support.
    """
    chunks = [decode_chunk_size, *(size for size in (4, 1) if size < decode_chunk_size)]
    whole = not (DEMO if networks is None else spec_for_networks(networks)).decodes_in_chunks
    if whole:
        yield Plan(decode_chunk_size, whole_videos=True)
    else:
        yield from map(Plan, chunks)
        yield Plan(chunks[-1], drop_text=True)
    if device.partition(":")[0] not in SHARED_MEMORY:
        yield Plan(chunks[-1], offload="model", whole_videos=whole)
        yield Plan(chunks[-1], offload="sequential", whole_videos=whole)


def estimate_peak_memory(
    networks: ComponentInfos, request: BatchSpec, plan: Plan, device: str
) -> int:
    """Estimate the peak memory of a run in bytes: VRAM on a GPU, process memory on the CPU."""
    kind = "cpu" if device == "cpu" else "gpu"
    active = activation_bytes(networks, request, plan)
    needs, weights = dict[str, float](), dict[str, int]()
    for name, network in networks.items():
        held = network.largest if plan.offload == "sequential" else network.parameters
        in_float32 = name in spec_for_networks(networks).float32_components
        weights[name] = held * (ITEM_BYTES["float32"] if in_float32 else request.item)
        needs[name] = active[name] * OVERHEAD[kind]
    # The components in a group are on the device at the same time.
    if plan.offload != "none":
        groups = [[name] for name in networks]
    elif plan.drop_text:
        groups = [list(networks.keys() & TEXT_COMPONENTS), list(networks.keys() - TEXT_COMPONENTS)]
    else:
        groups = [list(networks)]
    peaks = (sum(weights[n] for n in group) + max(needs[n] for n in group) for group in groups)
    return int(max(peaks)) + RESERVE[kind]


def fastest_plan(
    networks: ComponentInfos,
    request: BatchSpec,
    decode_chunk_size: int,
    device: str,
    limit: int,
) -> tuple[Plan, int]:
    """Return the fastest plan that fits in `limit` bytes, and its estimated peak memory.

    Raises ModelError if no plan fits.
    """
    candidates = iter_plans(decode_chunk_size, device, networks)
    peaks = [(plan, estimate_peak_memory(networks, request, plan, device)) for plan in candidates]
    for plan, need in peaks:
        if need <= limit:
            return plan, need
    minimum = min(need for _, need in peaks)
    raise ModelError(
        f"`max_memory` is {format_size(limit)}, but this model needs at least "
        f"{format_size(minimum)} for {request.batch} videos of {request.frames} frames at "
        f"{request.height}x{request.width}. Reduce batch_size, num_frames, height or width."
    )


def select_plan(model: ModelInfo, config: ResolvedConfig, videos: int) -> tuple[Plan, str]:
    """Return the plan for generating `videos` videos, and a summary if `max_memory` is set.

    Raises:
        ModelError: If no plan fits.
        ConfigError: If both `max_memory` and `offload` are set.
    """
    if config.max_memory is None:
        return Plan(config.decode_chunk_size, offload=config.offload), ""
    if config.offload != "none":
        raise ConfigError(
            "`max_memory` selects the offloading strategy automatically. Remove `offload`."
        )
    device, dtype = resolve_device(config.device, config.dtype)
    networks, request = read_networks(model.folder), build_request(model, config, videos)
    plan, need = fastest_plan(
        networks, request, config.decode_chunk_size, device, config.max_memory
    )
    line = f"{plan}: about {format_size(need)} of {format_size(config.max_memory)}"
    return plan, f"max_memory on {device}, {dtype}: {line}"


def limit_to_device(model: ModelInfo, config: ResolvedConfig, videos: int) -> ResolvedConfig:
    """Set `max_memory` to the device's capacity if the default plan would run out of memory.

    The config is returned unchanged if it already controls memory use or if no plan fits.
    """
    chosen = (config.max_memory, config.lora, config.deepspeed_config)
    if config.offload != "none" or config.compile or any(option is not None for option in chosen):
        return config
    device, _ = resolve_device(config.device, config.dtype)
    networks, request = read_networks(model.folder), build_request(model, config, videos)
    candidates = list(iter_plans(config.decode_chunk_size, device, networks))
    needs = [estimate_peak_memory(networks, request, plan, device) for plan in candidates]
    memory, overlap = get_name_and_memory(device)[1], 0.0
    if model.spec.decodes_in_chunks and videos > request.batch:
        # Without a limit, a batch is decoded while the next one is denoised.
        active = activation_bytes(networks, request, candidates[0])
        overhead = OVERHEAD["cpu" if device == "cpu" else "gpu"]
        overlap = min(active[name] for name in DENOISING_COMPONENTS) * overhead
    if needs[0] + overlap <= memory or min(needs) > memory:
        return config
    return config.model_copy(update={"max_memory": memory})


def build_request(model: ModelInfo, config: ResolvedConfig, videos: int) -> BatchSpec:
    """Return the `BatchSpec` for one batch of videos."""
    from demo_t2v.diffusion.windows import split_windows  # imports torch

    window = config.window_frames or model.defaults.frames
    windows = split_windows(config.num_frames, window, config.window_stride)
    copies = {None: 0, "deep": 1, "forecast": 2}[config.cache]
    return BatchSpec(
        batch=min(config.batch_size, videos),
        frames=config.num_frames,
        height=config.height,
        width=config.width,
        predictions=make_guidance(**config.guidance).max_predictions,
        item=ITEM_BYTES[resolve_device(config.device, config.dtype)[1]],
        window=window,
        cached=copies * sum(span.stop - span.start for span in windows),
    )


def activation_bytes(networks: ComponentInfos, request: BatchSpec, plan: Plan) -> dict[str, int]:
    """Estimate the activation bytes of each component."""
    return spec_for_networks(networks).activation_bytes(networks, request, plan.decode_chunk_size)


def format_size(size: int) -> str:
    """Format a byte count as `7.5GiB` or `512MiB`, rounding up."""
    if size >= 1 << 30:
        return f"{math.ceil(size / (1 << 30) * 10) / 10:.1f}GiB"
    return f"{math.ceil(size / (1 << 20))}MiB"


def _read_network(folder: Path, kind: str) -> ComponentInfo:
    files = weight_files(folder, infer_variant(folder.parent))
    sizes = [
        size for file in files if file.suffix == ".safetensors" for size in _read_tensor_sizes(file)
    ]
    if not sizes:
        raise ModelError(f"{folder} has no *.safetensors files, so its size cannot be determined.")
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    return ComponentInfo(folder.name, kind, sum(sizes), max(sizes), config)


def _read_tensor_sizes(file: Path) -> Iterator[int]:
    """Yield the element count of each tensor in a safetensors file, reading only the header."""
    try:
        with safe_open(file, "np") as stored:
            yield from (math.prod(stored.get_slice(k).get_shape()) for k in stored.keys())  # noqa: SIM118
    except SafetensorError:
        raise ModelError(f"{file} is not a valid safetensors file.") from None
