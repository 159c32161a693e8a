"""Features of a clip that the denoiser's training uses: latents, tokens, flow, an image embedding.

They do not depend on trained weights, so they can be computed once and cached.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import AutoencoderKL
from einops import rearrange
from torch import Tensor
from transformers import CLIPConfig, CLIPModel, CLIPTextConfig, CLIPTextModel, CLIPTokenizer

from demo_t2v.config import ConfigError, read_json
from demo_t2v.core.atomic_io import digest
from demo_t2v.core.devices import process_device
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.loaders.model_folder import check_tokenizer, component_folder, load_network
from demo_t2v.losses.optical_flow import (
    FlowEstimator,
    Raft,
    clip_flow,
    lucas_kanade,
)
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.text import penultimate_states, token_ids
from demo_t2v.models.tokenizer import OpenCLIPTokenizer
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.networks import denoiser_multiple, has_motion_branch

FLOW_SIDE: Final = 32
"""Largest side of a flow in pixels; the text-motion loss compares it with small attention maps."""

Compute = Callable[[CaptionedClip], Tensor]
_DTYPES: Final = {torch.int64: torch.int32, torch.uint8: torch.uint8}


@dataclass(frozen=True)
class Feature:
    """One tensor of a clip.

    The text `depends_on` changes when a clip's tensor changes. `load` loads the networks from
    disk and returns the function that computes the tensor, `of_caption` from the caption alone.
    """

    name: str
    depends_on: str
    load: Callable[[], Compute]
    of_caption: bool = False


class FeatureExtractor:
    """Clips -> features: floating-point ones in half precision, token ids as int32, frames as
    uint8. Networks are loaded when they are first needed.
    """

    def __init__(self, features: list[Feature]) -> None:
        self.features = {feature.name: feature for feature in features}
        self._loaded: dict[str, Compute] = {}

    @torch.no_grad()
    def __call__(self, clip: CaptionedClip, names: list[str]) -> dict[str, Tensor]:
        """The features `names` of one clip, on the CPU."""
        tensors = {}
        for name in names:
            if name not in self._loaded:
                self._loaded[name] = self.features[name].load()
            tensor = self._loaded[name](clip)
            dtype = _DTYPES.get(tensor.dtype, torch.half)
            tensors[name] = tensor.to("cpu", dtype).contiguous()
        return tensors


def required_features(config: DenoiserTrainConfig) -> list[Feature]:
    """The features that a training needs. Raises ConfigError for missing networks."""
    if _has_drawn_latents(config):
        video = DRAWN_LATENTS
    else:
        video = FRAMES if config.encode_in_step else latents_feature(config)
    features = [video, tokens_feature(config)]
    if config.encode_text:
        features.append(content_feature(config))
    if has_motion_branch(config) and not config.stills:
        if config.p_motion_phrase and all(each.type == "toys" for each in config.datasets):
            features.append(motions_feature(config))
        if config.text_motion_weight:
            features.append(flow_feature(config))
        if config.regularization_weight:
            features.append(image_feature(config))
    return features


def latent_shape(config: DenoiserTrainConfig) -> tuple[int, int, int, int]:
    """The shape (C, F, h, w) of a clip's latents."""
    sizes = AutoencoderKL.load_config(component_folder(config.autoencoder, "vae"))
    side = config.resolution // latent_pixels(config)
    return sizes["latent_channels"], config.num_frames, side, side


def side_multiple(config: DenoiserTrainConfig) -> int:
    """The pixels of which the sides of frames are multiples, for autoencoder and denoiser."""
    return latent_pixels(config) * denoiser_multiple(config)


def latent_pixels(config: DenoiserTrainConfig) -> int:
    """Side of one latent in pixels."""
    sizes = AutoencoderKL.load_config(component_folder(config.autoencoder, "vae"))
    return int(2 ** (len(sizes["block_out_channels"]) - 1))


def latents_feature(config: DenoiserTrainConfig) -> Feature:
    """The autoencoder's scaled posterior means (C, F, h, w)."""
    folder = component_folder(config.autoencoder, "vae")

    def load() -> Compute:
        vae = load_network(AutoencoderKL, folder, dtype=torch.float32).eval().to(process_device())

        def encode(clip: CaptionedClip) -> Tensor:
            return encode_clips(vae, torch.from_numpy(clip.frames[None]).to(process_device()))[0]

        return encode

    return Feature("latents", network_hash(folder), load)


FRAMES: Final = Feature("frames", "", lambda: lambda clip: torch.from_numpy(clip.frames))
"""The clip itself, uint8 (F, H, W, 3)."""


def _has_drawn_latents(config: DenoiserTrainConfig) -> bool:
    """Whether the clips have latents, small pictures. Raises ConfigError where these do not fit."""
    drawn = {each.type == "toys" and each.small_pictures for each in config.datasets}
    if drawn == {False}:
        return False
    from demo_t2v.synthetic.toys.latents import CHANNELS  # for this world alone

    channels = latent_shape(config)[0]
    if len(drawn) > 1:
        problem = "set it for all data sets, or name a folder in latents"
    elif channels != CHANNELS:
        problem = f"needs latents of {CHANNELS} channels; {config.autoencoder} has {channels}"
    elif has_motion_branch(config) and config.regularization_weight:
        problem = "the clips have no full-size frames to embed. Set regularization_weight: 0."
    else:
        return True
    raise ConfigError(f"small_pictures: {problem}")


def _drawn_latents(clip: CaptionedClip) -> Tensor:
    assert clip.latents is not None
    return torch.from_numpy(clip.latents)


DRAWN_LATENTS: Final = Feature("latents", "small pictures", lambda: _drawn_latents)


def tokens_feature(config: DenoiserTrainConfig) -> Feature:
    """The caption's token ids (L,), padded or truncated."""
    folder = component_folder(config.clip, "tokenizer")
    encoder = CLIPTextConfig.from_pretrained(component_folder(config.clip, "content_encoder"))

    def load() -> Compute:
        tokenizer = load_tokenizer(folder)
        return lambda clip: token_ids(tokenizer, [clip.caption], encoder)[0]

    made_by = f"{network_hash(folder)} {encoder.max_position_embeddings} {encoder.pad_token_id}"
    return Feature("tokens", made_by, load, of_caption=True)


def motions_feature(config: DenoiserTrainConfig) -> Feature:
    """The token ids (F, L) of what happens in each frame."""
    text = tokens_feature(config)

    def load() -> Compute:
        tokens = text.load()

        def tokens_of_frames(clip: CaptionedClip) -> Tensor:
            starts = torch.tensor([start for start, _ in clip.motions])
            frames = torch.arange(len(clip.frames))
            rows = torch.stack([tokens(replace(clip, caption=text)) for _, text in clip.motions])
            return rows[(frames[:, None] >= starts).sum(dim=1) - 1]

        return tokens_of_frames

    return Feature("motions", text.depends_on, load)


def load_tokenizer(folder: Path) -> CLIPTokenizer:
    """A tokenizer of the saved class, OpenCLIP's or CLIP's.

    Raises ConfigError or ModelError where a file of it is missing.
    """
    check_tokenizer(folder)
    # AutoTokenizer does not know OpenCLIPTokenizer, and needs a tokenizer_config.json.
    saved = read_json(folder / "tokenizer_config.json").get("tokenizer_class")
    kind = OpenCLIPTokenizer if saved == OpenCLIPTokenizer.__name__ else CLIPTokenizer
    tokenizer: CLIPTokenizer = kind.from_pretrained(folder)
    return tokenizer


def content_feature(config: DenoiserTrainConfig) -> Feature:
    """The content encoder's states (L, D) of the caption."""
    folder, text = component_folder(config.clip, "content_encoder"), tokens_feature(config)

    def load() -> Compute:
        tokens = text.load()
        encoder = load_network(CLIPTextModel, folder, dtype=torch.float32)
        encoder.requires_grad_(False).to(process_device())
        return lambda clip: penultimate_states(encoder, tokens(clip)[None].to(process_device()))[0]

    made_by = f"{text.depends_on} {network_hash(folder)}"
    return Feature("content", made_by, load, of_caption=True)


def flow_feature(config: DenoiserTrainConfig) -> Feature:
    """The optical flow (F-1, 2, h, w) between neighbouring frames, in pixels of its own size.

    Squares have the side `side`, other frames its area.
    """
    side = min(FLOW_SIDE, config.resolution)

    def load() -> Compute:
        estimator = flow_estimator(config)

        def flow(clip: CaptionedClip) -> Tensor:
            # With the device's number: the current device of a new thread is the first GPU.
            frames = torch.from_numpy(clip.frames).to(process_device())
            # Clips with precomputed latents have frames smaller than `resolution`.
            resolution = config.resolution if clip.latents is None else frames.shape[1]
            height, width = (side * length // resolution for length in frames.shape[1:3])
            return clip_flow(estimator, frames[None], (height, width))[0]

        return flow

    file = config.raft_weights
    weights = digest(file) if file and file.is_file() else file
    return Feature("flow", f"{config.flow} {side} {weights}", load)


def flow_estimator(config: DenoiserTrainConfig) -> FlowEstimator:
    """The configured flow estimator. Raises ValueError for bad weights of RAFT."""
    return Raft(config.raft_weights) if config.flow == "raft" else lucas_kanade


def image_feature(config: DenoiserTrainConfig) -> Feature:
    """CLIP's embedding (D,) of the middle frame, which is compared with a motion state (D,).

    Raises ConfigError where there is no image tower, and where the two widths differ.
    """
    folder = component_folder(config.clip, "clip")
    file = folder / "config.json"
    if not file.is_file() or read_json(file).get("model_type") != "clip":
        raise ConfigError(f"regularization_weight: {folder} is missing, an image tower; write 0")
    made_by = network_hash(folder)
    sizes = CLIPConfig.from_pretrained(folder).to_dict()
    width, hidden_size = sizes["projection_dim"], sizes["text_config"]["hidden_size"]
    if width != hidden_size:
        raise ConfigError(
            f"{folder}: projection_dim {width} should be the text's hidden_size, "
            f"{hidden_size}; train it so, or write regularization_weight: 0"
        )

    def load() -> Compute:
        from demo_t2v.data.image_preprocessing import ImagePreprocessing

        clip_model = load_network(CLIPModel, folder, dtype=torch.float32)
        clip_model.requires_grad_(False).to(process_device())
        preprocess = ImagePreprocessing.read(folder, clip_model.vision_model.embeddings.image_size)

        def embed(clip: CaptionedClip) -> Tensor:
            middle = torch.from_numpy(clip.frames[len(clip.frames) // 2])
            image = preprocess(rearrange(middle, "h w c -> 1 c h w")).to(process_device())
            pooled = clip_model.vision_model(pixel_values=image).pooler_output
            embedding: Tensor = clip_model.visual_projection(pooled)
            return embedding[0]

        return embed

    return Feature("image", made_by, load)


def network_hash(folder: Path) -> str:
    """A short hash of a saved network's or tokenizer's weights and settings.

    The library's version and the origin are not included. Raises ConfigError for an empty folder.
    """
    weights = ".safetensors" if any(folder.glob("*.safetensors")) else ".bin"
    files = sorted(file for file in folder.glob("*") if file.suffix in (weights, ".json"))
    if not files:
        raise ConfigError(f"{folder}: is no folder of a saved network or tokenizer")
    hashed = hashlib.sha256()
    for file in files:
        hashed.update(file.name.encode())
        if file.suffix == ".json":
            hashed.update(_settings(file))
        else:
            with file.open("rb") as stream:
                hashed.update(hashlib.file_digest(stream, "sha256").digest())
    return hashed.hexdigest()[:16]


def _settings(file: Path) -> bytes:
    content: Any = json.loads(file.read_text(encoding="utf-8"))
    if isinstance(content, dict):
        origins = ("_", "name_or_path", "transformers_version")
        content = {key: value for key, value in content.items() if not key.startswith(origins)}
    return json.dumps(content, sort_keys=True).encode()
