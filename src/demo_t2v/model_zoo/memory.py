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
from typing import Any, Final, Literal

from safetensors import SafetensorError, safe_open

from demo_t2v.config import ConfigError
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.devices import SHARED_MEMORY, name_and_memory, resolve_device
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.loaders.model_folder import ModelError, components, only_variant, weight_files
from demo_t2v.model_zoo.model import ModelInfo

Offload = Literal["none", "model", "sequential"]

TEXT: Final = ("content_encoder", "motion_encoder")
DENOISING: Final = ("unet", "vae")
NETWORKS: Final = (*TEXT, "text_encoder", "transformer", "transformer_2", *DENOISING)
"""Names of networks in the folders of all kinds of models."""
ITEM_BYTES: Final[Mapping[str, int]] = {"float32": 4, "bfloat16": 2, "float16": 2}
RESERVE: Final[Mapping[str, int]] = {"cpu": 512 << 20, "gpu": 768 << 20}
"""Bytes for everything but weights and tensors. On the CPU these are Python and its libraries,
about 400 MiB. On a GPU they are the driver's context and the libraries' workspaces, an unmeasured
guess."""
OVERHEAD: Final[Mapping[str, float]] = {"cpu": 2.3, "gpu": 1.15}
"""Bytes on the device for each byte of live tensors. On the CPU the built-in model takes 2.2, from
4 frames of 64x64 to four videos of 16 frames of 128x128: convolutions reorder tensors, and the
allocator keeps memory. The value for GPUs is a guess."""


@dataclass(frozen=True)
class Network:
    """One network of a model: its class, its parameters, and those of its largest tensor."""

    name: str
    kind: str
    parameters: int
    largest: int
    config: Mapping[str, Any]


Networks = Mapping[str, Network]
"""A model's networks by their names in its folder."""


@dataclass(frozen=True)
class Request:
    """Videos that are made at once: `batch` videos, sizes in pixels, `item` bytes a number.

    The network makes `predictions` for each video in a step: 2 with guidance. It gets at
    most `window` of the frames at once (None: all). A cache keeps the deep features of `cached`
    frames for each prediction.
    """

    batch: int
    frames: int
    height: int
    width: int
    predictions: int
    item: int
    window: int | None = None
    cached: int = 0

    @property
    def rows(self) -> int:
        """Samples that a network processes at once."""
        return self.batch * self.predictions

    @property
    def frames_at_once(self) -> int:
        """Frames that the denoiser gets at once."""
        return min(self.window or self.frames, self.frames)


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
    names = [name for name in NETWORKS if name in kinds]
    return {name: _read_network(model.components / name, kinds[name]) for name in names}


def plans(decode_chunk_size: int, device: str, networks: Networks | None = None) -> Iterator[Plan]:
    """Every plan for at most `decode_chunk_size` frames decoded at once, the fastest first.

    Models of diffusers decode whole videos, and encode all texts first. Where a device has the
    CPU's memory, there is nothing to offload to. On the CPU a plan also has no use for a lower
    precision: without instructions for it, it is far slower.
    """
    chunks = [decode_chunk_size, *(size for size in (4, 1) if size < decode_chunk_size)]
    whole = networks is not None and "transformer" in networks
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
        in_float32 = name == "vae" and "transformer" in networks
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
    if model.is_demo and videos > request.batch:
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
    if "transformer" in networks:
        return _transformer_bytes(networks, request)
    pixels = request.height * request.width
    active = {}
    for name in TEXT:
        if name in networks:
            config = networks[name].config
            width, layers = config["hidden_size"], config["num_hidden_layers"]
            per_token = (layers + 6) * width + 3 * config["intermediate_size"]
            active[name] = request.rows * config["max_position_embeddings"] * per_token
    unet, vae = (networks[name].config for name in DENOISING)
    positions = pixels // 4 ** (len(vae["block_out_channels"]) - 1)
    working = request.frames_at_once * _denoiser_width(unet)
    cached = request.cached * _first_two(unet)[0]
    active["unet"] = request.rows * positions * (working + cached)
    first, second = _first_two(vae)
    chunk = min(plan.decode_chunk_size, request.batch * request.frames)
    active["vae"] = chunk * pixels * (4 * first + second + 1)
    sizes = {name: count * request.item for name, count in active.items()}
    # The chunk's frames: in the network's precision twice, in float32 twice. All frames: as bytes.
    sizes["vae"] += chunk * pixels * 3 * (2 * request.item + 8)
    sizes["vae"] += request.batch * request.frames * pixels * 3
    return sizes


def _transformer_bytes(networks: Networks, request: Request) -> dict[str, int]:
    """The same for Wan and LTX-Video."""
    config, vae = networks["transformer"].config, networks["vae"].config
    if networks["vae"].kind == "AutoencoderKLWan":  # that of Wan 2.1 lacks the newer keys
        cell, latent = vae.get("scale_factor_spatial", 8) * config["patch_size"][1], 4
        channels = (vae.get("decoder_base_dim") or vae["base_dim"]) / (
            vae.get("patch_size") or 1
        ) ** 2
        # It decodes one latent frame after another.
        decoding = (84 if vae.get("is_residual") else 51) * channels + 4 * request.frames
    else:
        cell, latent, decoding = 32, 8, 35 * request.frames
    pixels = request.batch * request.height * request.width
    tokens = ((request.frames - 1) // latent + 1) * (pixels // cell**2)
    width = config["num_attention_heads"] * config["attention_head_dim"]
    numbers = 8 * width + 2 * config.get("ffn_dim", 4 * width)
    active = dict.fromkeys(networks, tokens * numbers * request.item)
    if "text_encoder" in networks:  # its tables of scores, of 512 tokens
        active["text_encoder"] = (
            request.rows * networks["text_encoder"].config["num_heads"] * 512**2 * 8
        )
    return active | {"vae": int(pixels * decoding * ITEM_BYTES["float32"])}


def readable_size(size: int) -> str:
    """Bytes as a person reads them: 7.5GiB, 512MiB; never less than they are."""
    if size >= 1 << 30:
        return f"{math.ceil(size / (1 << 30) * 10) / 10:.1f}GiB"
    return f"{math.ceil(size / (1 << 20))}MiB"


def _denoiser_width(config: Mapping[str, Any]) -> int:
    """Numbers for each position of the latents, at the worst moment of a forward pass.

    At the full side that is a feed-forward in the first transformer, or the end of the way up,
    where the skip connections weigh too: a feed-forward there, or a residual block.
    """
    first, second = _first_two(config)
    layer = 21 if config["attention"][0] else 8
    inner = config["num_input_heads"] * config["attention_head_dim"] if config["temporal"] else 0
    last = (layer + config["layers_per_block"]) * first + 2 * second
    return int(max(15 * inner + 3 * first, last))


def _first_two(config: Mapping[str, Any]) -> tuple[int, int]:
    widths = config["block_out_channels"]
    return widths[0], widths[min(1, len(widths) - 1)]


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
