"""Estimate each backbone's activation memory from its configs, without importing torch.

The formulas are fitted to the tensor sizes of full-size models (`scripts/gpu/memory.py`) and small
models (`tests/weights/test_memory.py`). Attention is assumed to use fused kernels, which do not
materialize the score matrix.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

TEXT_COMPONENTS: Final = ("content_encoder", "motion_encoder")
DENOISING_COMPONENTS: Final = ("unet", "vae")
ITEM_BYTES: Final[Mapping[str, int]] = {"float32": 4, "bfloat16": 2, "float16": 2}
_WAN_TILES: Final = (256, 192)
_LTX_TILES: Final = (512, 448)
"""The size and stride in pixels of the VAE tiles that diffusers uses by default."""


@dataclass(frozen=True)
class ComponentInfo:
    """The class, total parameter count, largest tensor size and config of a model component."""

    name: str
    kind: str
    parameters: int
    largest: int
    config: Mapping[str, Any]
    blocks: int = 0
    """The number of transformer blocks. `block_parameters` is their total parameter count."""
    block_parameters: int = 0
    quantized_parameters: int = 0
    """The number of parameters that stay quantized. `quantized_bytes` is their total size."""
    quantized_bytes: int = 0
    is_gguf: bool = False
    lora_parameters: int = 0
    """The number of LoRA parameters, which `parameters` does not include."""
    overflowing_parameters: int = 0
    """The number of parameters that transformers keeps in float32 if the rest is in float16."""


ComponentInfos = Mapping[str, ComponentInfo]
"""A model's components by folder name."""


@dataclass(frozen=True)
class BatchSpec:
    """The dimensions of one batch of videos, used to estimate memory.

    `height` and `width` are in pixels, and `item` is the size of one tensor element in bytes.

    `predictions` is the number of predictions that the denoiser makes for each video at each step
    (2 with CFG). The denoiser sees at most `window` frames at once, or all frames if `window` is
    None. For each prediction, the step cache stores the deep features of `cached` frames.
    """

    batch: int
    frames: int
    height: int
    width: int
    predictions: int
    item: int
    window: int | None = None
    cached: int = 0
    vae_tiling: bool = False
    is_float16: bool = False

    @property
    def effective_batch_size(self) -> int:
        """The effective batch size: the number of videos times the predictions per video."""
        return self.batch * self.predictions

    @property
    def frames_per_pass(self) -> int:
        """The number of frames in one denoiser pass."""
        return min(self.window or self.frames, self.frames)


def estimate_demo_activations(
    networks: ComponentInfos, request: BatchSpec, decode_chunk_size: int
) -> dict[str, int]:
    """Estimate the activation memory of each DEMO component, in bytes."""
    pixels = request.height * request.width
    active = {}
    for name in TEXT_COMPONENTS:
        if name in networks:
            config = networks[name].config
            width, layers = config["hidden_size"], config["num_hidden_layers"]
            per_token = (layers + 6) * width + 3 * config["intermediate_size"]
            active[name] = (
                request.effective_batch_size * config["max_position_embeddings"] * per_token
            )
    unet, vae = (networks[name].config for name in DENOISING_COMPONENTS)
    positions = pixels // 4 ** (len(vae["block_out_channels"]) - 1)
    has_lora = networks["unet"].lora_parameters > 0
    working = request.frames_per_pass * _count_peak_unet_activations(unet, has_lora)
    cached = request.cached * _get_first_two_widths(unet)[0]
    active["unet"] = request.effective_batch_size * positions * (working + cached)
    first, second = _get_first_two_widths(vae)
    chunk = min(decode_chunk_size, request.batch * request.frames)
    kernels = 25 * max(vae["block_out_channels"]) ** 2  # derived in each call of `SubpixelConv`
    active["vae"] = chunk * pixels * (4 * first + second + 1) + kernels
    sizes = {name: count * request.item for name, count in active.items()}
    # Each decoded chunk is held twice in the model's dtype and twice in float32. All finished
    # frames are kept as uint8.
    sizes["vae"] += chunk * pixels * 3 * (2 * request.item + 8)
    sizes["vae"] += request.batch * request.frames * pixels * 3
    return sizes


def estimate_wan_activations(
    networks: ComponentInfos, request: BatchSpec, _decode_chunk_size: int
) -> dict[str, int]:
    """Estimate the activation memory of each Wan component, in bytes."""
    # Wan 2.1 configs lack some keys, so those keys are read with `get`.
    vae = networks["vae"].config
    stride = vae.get("scale_factor_spatial", 8) * networks["transformer"].config["patch_size"][1]
    channels = (vae.get("decoder_base_dim") or vae["base_dim"]) / (vae.get("patch_size") or 1) ** 2
    # The VAE decodes one latent frame at a time.
    per_pixel = (84 if vae.get("is_residual") else 51) * channels + 4 * request.frames
    vae_values = _count_peak_vae_activations(request, per_pixel, _WAN_TILES)
    is_5b = bool(vae.get("is_residual"))
    return _estimate_dit_activations(networks, request, stride, 4, vae_values, is_5b)


def estimate_ltx_activations(
    networks: ComponentInfos, request: BatchSpec, _decode_chunk_size: int
) -> dict[str, int]:
    """Estimate the activation memory of each LTX-Video component, in bytes."""
    vae_values = _count_peak_vae_activations(request, 35 * request.frames, _LTX_TILES)
    return _estimate_dit_activations(networks, request, 32, 8, vae_values)


def estimate_ltx2_activations(
    networks: ComponentInfos, request: BatchSpec, _decode_chunk_size: int
) -> dict[str, int]:
    """Estimate the activation memory of each LTX-2 component, in bytes."""
    config, connectors = networks["transformer"].config, networks["connectors"].config
    pixels = request.batch * request.height * request.width
    tokens = request.predictions * ((request.frames - 1) // 8 + 1) * (pixels // 32**2)
    width = config["num_attention_heads"] * config["attention_head_dim"]
    copies = 30 if config.get("cross_attn_mod") else 24  # LTX-2.3 has more modulation tensors
    # The pipeline keeps the hidden states of all text encoder layers, for 1,024 tokens per prompt.
    texts = (
        request.effective_batch_size
        * 1024
        * connectors["caption_channels"]
        * connectors["text_proj_in_factor"]
    )
    values = dict.fromkeys(networks, 2 * texts) | {
        "text_encoder": 3 * texts,
        # LTX-2.3 normalizes each token instead of each prompt, with fewer temporary tensors.
        "connectors": (5 if connectors.get("per_modality_projections") else 7) * texts,
        "transformer": 2 * texts + tokens * copies * width,
        "vae": 2 * texts + _count_peak_vae_activations(request, 40 * request.frames, _LTX_TILES),
    }
    return {name: count * request.item for name, count in values.items()}


def _count_peak_vae_activations(
    request: BatchSpec, per_pixel: float, tiles: tuple[int, int]
) -> int:
    """Return the peak number of activation values in the VAE decoder.

    `per_pixel` is the number of values per pixel when tiling is disabled.
    """
    size, stride = tiles
    pixels = request.batch * request.height * request.width
    if not request.vae_tiling or max(request.height, request.width) <= size:
        return int(pixels * per_pixel)
    tile = request.batch * min(request.height, size) * min(request.width, size)
    # All decoded tiles, including overlaps, stay in memory to be concatenated and clamped.
    video = 3 * request.frames * pixels
    decoded = video * (size / stride) ** 2
    return int(decoded + max(tile * per_pixel, 3 * video))


def _estimate_dit_activations(
    networks: ComponentInfos,
    request: BatchSpec,
    pixels_per_token_side: int,
    frames_per_latent: int,
    vae_values: int,
    per_token_timesteps: bool = False,
) -> dict[str, int]:
    """Estimate the activation memory of each component of a diffusion transformer, in bytes."""
    config = networks["transformer"].config
    pixels = request.batch * request.height * request.width
    latent_frames = (request.frames - 1) // frames_per_latent + 1
    tokens = latent_frames * (pixels // pixels_per_token_side**2)
    width = config["num_attention_heads"] * config["attention_head_dim"]
    # A LoRA adds its output to a second copy of the feed-forward layer's hidden states.
    copies = 3 if any(network.lora_parameters for network in networks.values()) else 2
    token_bytes = (8 * width + copies * config.get("ffn_dim", 4 * width)) * request.item
    if per_token_timesteps:  # six modulation vectors, in the model's dtype and in float32
        token_bytes += 6 * width * (request.item + ITEM_BYTES["float32"])
    sizes = dict.fromkeys(networks, tokens * token_bytes)
    if "text_encoder" in networks:  # T5 materializes its attention scores for 512 tokens
        heads = networks["text_encoder"].config["num_heads"]
        sizes["text_encoder"] = request.effective_batch_size * heads * 512**2 * 8
    if "image_encoder" in networks:  # CLIP keeps the hidden states of 257 tokens for all layers
        clip = networks["image_encoder"].config
        values = (clip["num_hidden_layers"] + 12) * clip["hidden_size"]
        sizes["image_encoder"] = request.batch * 257 * values * request.item
    return sizes | {"vae": vae_values * ITEM_BYTES["float32"]}


def _count_peak_unet_activations(config: Mapping[str, Any], has_lora: bool) -> int:
    """Return the peak number of activation values per latent position in a UNet forward pass.

    The peak occurs at full resolution, either in the feed-forward layer of the first transformer or
    in a feed-forward or residual block at the end of the up path, where the skip connections are
    also in memory.
    """
    first, second = _get_first_two_widths(config)
    # With a LoRA, a feed-forward layer holds three projections of width 8 C instead of 1.5.
    lora = 12 if has_lora else 0
    layer = 21 + lora if config["attention"][0] else 8
    inner = config["num_input_heads"] * config["attention_head_dim"] if config["temporal"] else 0
    last = (layer + config["layers_per_block"]) * first + 2 * second
    return int(max((15 + lora) * inner + 3 * first, last))


def _get_first_two_widths(config: Mapping[str, Any]) -> tuple[int, int]:
    widths = config["block_out_channels"]
    return widths[0], widths[min(1, len(widths) - 1)]
