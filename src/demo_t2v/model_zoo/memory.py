"""The memory that a model needs, and the fastest way to stay below a limit.

Only the headers of the files are read. The formulas are fitted to the counted bytes of all tensors,
for models of the published sizes (`scripts/gpu/memory.py`) and small ones
(`tests/model_zoo/test_memory.py`).
Attention is counted as fused kernels do it, without its table of scores. `RESERVE` and `OVERHEAD`
cover the rest.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from safetensors import SafetensorError, safe_open

from demo_t2v.backbones.activations import DENOISING as DENOISING
from demo_t2v.backbones.activations import ITEM_BYTES as ITEM_BYTES
from demo_t2v.backbones.activations import TEXT as TEXT
from demo_t2v.backbones.activations import Network as Network
from demo_t2v.backbones.activations import Networks as Networks
from demo_t2v.backbones.activations import Request as Request
from demo_t2v.backbones.specs import DEMO, SPECS, spec_for_networks
from demo_t2v.config import ConfigError
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.devices import SHARED_MEMORY, name_and_memory, resolve_device
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.loaders.model_folder import ModelError, components, only_variant, weight_files
from demo_t2v.model_zoo.model import ModelInfo

Offload = Literal["none", "model", "sequential"]

NETWORKS: Final = tuple(dict.fromkeys(name for spec in SPECS.values() for name in spec.networks))
"""x"""
RESERVE: Final[Mapping[str, int]] = {"cpu": 512 << 20, "gpu": 768 << 20}
"""Bytes for everything but weights and tensors. On the CPU these are Python and its libraries,
about 400 MiB. On a GPU they are the driver's context and the libraries' workspaces, an unmeasured
guess."""
OVERHEAD: Final[Mapping[str, float]] = {"cpu": 2.3, "gpu": 1.15}
"""Bytes on the device for each byte of live tensors. On the CPU the built-in model takes 2.2, from
4 frames of 64x64 to four videos of 16 frames of 128x128: convolutions reorder tensors, and the
allocator keeps memory. The value for GPUs is a guess."""


@dataclass(frozen=True)
class Plan:
    """One way to run: what stays off the device, and how many frames are decoded at once."""

    decode_chunk_size: int
    drop_text: bool = False
    offload: Offload = "none"
    whole_videos: bool = False
    """Whether the model decodes all frames at once, whatever `decode_chunk_size` is."""

    def __str__(self) -> str:
        way = "all parts in memory"
        if self.offload != "none":
            way = f"{self.offload} offload"
        elif self.drop_text:
            way = "text encoders dropped after encoding"
        if self.whole_videos:
            return way
        frames = "1 frame" if self.decode_chunk_size == 1 else f"{self.decode_chunk_size} frames"
        return f"{way}, {frames} decoded at once"


def read_networks(folder: Path) -> dict[str, Network]:
    """The networks of the model in `folder`, from the headers of its files. Raises ModelError."""
    model = ModelInfo.read(str(folder), folder)
    kinds = {name: kind for name, _, kind in components(model.index)}
    names = [name for name in model.spec.networks if name in kinds]
    return {name: _read_network(model.components / name, kinds[name]) for name in names}


def plans(decode_chunk_size: int, device: str, networks: Networks | None = None) -> Iterator[Plan]:
    """Every plan for at most `decode_chunk_size` frames decoded at once, the fastest first.

    Models of diffusers decode whole videos, and encode all texts first. Where a device has the
    CPU's memory, there is nothing to offload to. On the CPU a plan also has no use for a lower
    precision: without instructions for it, it is far slower.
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


def peak(networks: Networks, request: Request, plan: Plan, device: str) -> int:
    """Bytes on the device at the worst moment of a run; on the CPU, of the process."""
    kind = "cpu" if device == "cpu" else "gpu"
    active = activation_bytes(networks, request, plan)
    needs, weights = dict[str, float](), dict[str, int]()
    for name, network in networks.items():
        held = network.largest if plan.offload == "sequential" else network.parameters
        in_float32 = name in spec_for_networks(networks).float32_components
        weights[name] = held * (ITEM_BYTES["float32"] if in_float32 else request.item)
        needs[name] = active[name] * OVERHEAD[kind]
    # The networks of a group are on the device at the same time.
    if plan.offload != "none":
        groups = [[name] for name in networks]
    elif plan.drop_text:
        groups = [list(networks.keys() & TEXT), list(networks.keys() - TEXT)]
    else:
        groups = [list(networks)]
    peaks = (sum(weights[n] for n in group) + max(needs[n] for n in group) for group in groups)
    return int(max(peaks)) + RESERVE[kind]


def fastest_plan(
    networks: Networks,
    request: Request,
    decode_chunk_size: int,
    device: str,
    limit: int,
) -> tuple[Plan, int]:
    """The fastest plan whose peak is within `limit` bytes, and the peak. Raises ModelError."""
    every = plans(decode_chunk_size, device, networks)
    peaks = [(plan, peak(networks, request, plan, device)) for plan in every]
    for plan, need in peaks:
        if need <= limit:
            return plan, need
    least = min(need for _, need in peaks)
    raise ModelError(
        f"max_memory {readable_size(limit)}: the least for this model is {readable_size(least)} "
        f"({request.batch} videos of {request.frames} frames, {request.height}x{request.width}); "
        "lower batch_size, num_frames, height or width"
    )


def plan_for(model: ModelInfo, config: ResolvedConfig, videos: int) -> tuple[Plan, str]:
    """The plan for so many videos with `config`, and one line about it if `max_memory` is set.

    Raises ModelError where nothing fits, ConfigError where `offload` is set too.
    """
    if config.max_memory is None:
        return Plan(config.decode_chunk_size, offload=config.offload), ""
    if config.offload != "none":
        raise ConfigError("max_memory: picks the offload by itself; leave offload out")
    device, dtype = resolve_device(config.device, config.dtype)
    networks, request = read_networks(model.folder), requested(model, config, videos)
    plan, need = fastest_plan(
        networks, request, config.decode_chunk_size, device, config.max_memory
    )
    line = f"{plan}: about {readable_size(need)} of {readable_size(config.max_memory)}"
    return plan, f"max_memory on {device}, {dtype}: {line}"


def limit_to_device(model: ModelInfo, config: ResolvedConfig, videos: int) -> ResolvedConfig:
    """The same configuration, with the device's memory as `max_memory` if the model needs a plan.

    Where `config` chooses what is in memory, or no plan fits, it stays as it is.
    """
    chosen = (config.max_memory, config.lora, config.deepspeed_config)
    if config.offload != "none" or config.compile or any(each is not None for each in chosen):
        return config
    device, _ = resolve_device(config.device, config.dtype)
    networks, request = read_networks(model.folder), requested(model, config, videos)
    every = list(plans(config.decode_chunk_size, device, networks))
    needs = [peak(networks, request, plan, device) for plan in every]
    memory, beside = name_and_memory(device)[1], 0.0
    if model.spec.decodes_in_chunks and videos > request.batch:
        # Without a limit, a batch is decoded while the next one is denoised.
        active = activation_bytes(networks, request, every[0])
        overhead = OVERHEAD["cpu" if device == "cpu" else "gpu"]
        beside = min(active[name] for name in DENOISING) * overhead
    if needs[0] + beside <= memory or min(needs) > memory:
        return config
    return config.model_copy(update={"max_memory": memory})


def requested(model: ModelInfo, config: ResolvedConfig, videos: int) -> Request:
    """The request for one batch of videos."""
    from demo_t2v.diffusion.windows import split_windows  # torch loads slowly

    window = config.window_frames or model.defaults.frames
    windows = split_windows(config.num_frames, window, config.window_stride)
    copies = {None: 0, "deep": 1, "forecast": 2}[config.cache]
    return Request(
        batch=min(config.batch_size, videos),
        frames=config.num_frames,
        height=config.height,
        width=config.width,
        predictions=make_guidance(**config.guidance).max_predictions,
        item=ITEM_BYTES[resolve_device(config.device, config.dtype)[1]],
        window=window,
        cached=copies * sum(each.stop - each.start for each in windows),
    )


def activation_bytes(networks: Networks, request: Request, plan: Plan) -> dict[str, int]:
    """The bytes that each network needs for its activations."""
    return spec_for_networks(networks).activation_bytes(networks, request, plan.decode_chunk_size)


def readable_size(size: int) -> str:
    """Bytes as a person reads them: 7.5GiB, 512MiB; never less than they are."""
    if size >= 1 << 30:
        return f"{math.ceil(size / (1 << 30) * 10) / 10:.1f}GiB"
    return f"{math.ceil(size / (1 << 20))}MiB"


def _read_network(folder: Path, kind: str) -> Network:
    files = weight_files(folder, only_variant(folder.parent))
    sizes = [size for file in files if file.suffix == ".safetensors" for size in _tensors(file)]
    if not sizes:
        raise ModelError(f"{folder}: has no *.safetensors, from which its size could be read")
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    return Network(folder.name, kind, sum(sizes), max(sizes), config)


def _tensors(file: Path) -> Iterator[int]:
    """The number of values in each tensor of a safetensors file, from its header."""
    try:
        with safe_open(file, "np") as stored:
            yield from (math.prod(stored.get_slice(k).get_shape()) for k in stored.keys())  # noqa: SIM118
    except SafetensorError:
        raise ModelError(f"{file}: is not a safetensors file") from None
