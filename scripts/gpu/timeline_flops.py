"""Count the extra FLOPs of a three-segment timeline over a plain prompt, at full model size.

    python scripts/gpu/timeline_flops.py

The models run on the meta device, without weights. All transformer blocks cost the same, as do all
steps after the first, so one block and two steps are counted and then scaled up. Text encoders and
VAEs are not included.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from diffusers import (
    AutoencoderKLLTX2Audio,
    AutoencoderKLLTX2Video,
    FlowMatchEulerDiscreteScheduler,
    LTX2VideoTransformer3DModel,
    WanTransformer3DModel,
)
from diffusers.pipelines.ltx2 import LTX2TextConnectors
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode
from transformers import CLIPTokenizer

from demo_t2v.backbones.guided_transformer import use_per_frame_text_attention
from demo_t2v.backbones.ltx2 import LTX2MotionPipeline
from demo_t2v.loaders.built_in import BUILT_IN

TIMELINE: Final = "0: it sleeps; 41: it walks; 81: it barks"
LTX_2_3: Final = {
    **dict.fromkeys(("gated_attn", "audio_gated_attn", "perturbed_attn"), True),
    **dict.fromkeys(("cross_attn_mod", "audio_cross_attn_mod"), True),
    "use_prompt_embeddings": False,
}


class MetaPipeline(LTX2MotionPipeline):
    """An LTX-2 pipeline whose text encoder is replaced by empty embeddings."""

    def encode_prompt(self, *_: Any, device: Any = "cpu", **__: Any) -> tuple[Tensor, ...]:
        states, mask = torch.empty(1, 1024, 3840), torch.ones(1, 1024)
        return (states.to(device), mask.to(device)) * 2


@contextmanager
def count_flops(transformer: nn.Module, block: nn.Module, layers: int) -> Iterator[list[int]]:
    """Yield a list whose last item is the FLOPs so far, as if `block` ran `layers` times."""
    total = [0]
    with FlopCounterMode(display=False) as counter:
        for module, repeats in ((transformer, 1), (block, layers - 1)):
            for register, factor in (
                (module.register_forward_pre_hook, -repeats),
                (module.register_forward_hook, repeats),
            ):
                register(
                    lambda *_, n=factor: total.append(total[-1] + n * counter.get_total_flops())
                )
        yield total


def count_ltx2(config: dict[str, Any], steps: int, **options: Any) -> int:
    """Count the transformer's FLOPs for one video of 121 frames at 512x768."""
    with torch.device("meta"):
        transformer = LTX2VideoTransformer3DModel(num_layers=1, rope_type="split", **config)
        sizes = {"video_connector_num_attention_heads": 32, "per_modality_projections": True}
        sizes |= {"audio_connector_num_attention_heads": 16}
        connectors = LTX2TextConnectors(
            text_proj_in_factor=1,
            video_connector_num_layers=0,
            audio_connector_num_layers=0,
            **(sizes if config else {}),
        )
        pipeline = MetaPipeline(
            transformer=transformer,
            connectors=connectors,
            vae=AutoencoderKLLTX2Video(spatial_compression_ratio=32, temporal_compression_ratio=8),
            audio_vae=AutoencoderKLLTX2Audio(),
            tokenizer=CLIPTokenizer.from_pretrained(BUILT_IN["sprites"] / "tokenizer"),
            scheduler=FlowMatchEulerDiscreteScheduler(),
            text_encoder=None,
            vocoder=None,
        )
    pipeline.set_progress_bar_config(disable=True)
    if not transformer.config.perturbed_attn:  # as in the CLI
        options |= {"stg_scale": 0.0, "audio_stg_scale": 0.0}
    after_step = []

    def record(pipeline: Any, step: int, _timestep: Any, tensors: Any) -> Any:
        after_step.append(total[-1])
        pipeline._interrupt = step == 1
        return tensors

    with count_flops(transformer, transformer.transformer_blocks[0], 48) as total:
        pipeline("a dog", output_type="latent", callback_on_step_end=record, **options)
    first, second = after_step
    return first + (steps - 1) * (second - first)


def count_wan(texts: int, layers: int, **sizes: int) -> int:
    """Count the FLOPs of one conditional pass for 81 frames (21 latent frames) at 480x832."""
    with torch.device("meta"), torch.no_grad():
        transformer = WanTransformer3DModel(num_layers=1, **sizes)
        inputs = torch.empty(1, 16, 21, 60, 104), torch.empty(1), torch.empty(1, texts * 512, 4096)
        with (
            count_flops(transformer, transformer.blocks[0], layers) as total,
            use_per_frame_text_attention(transformer, texts, 512),
        ):
            transformer(*inputs)
    return total[-1]


def main() -> None:
    print(
        "| Model | Plain prompt | Timeline | With a cross-fade of 16 frames | Without the cache |"
    )
    for name, config, steps, distilled in (
        ("LTX-2.0, 40 steps", {}, 40, False),
        ("LTX-2.3, 30 steps", LTX_2_3, 30, False),
        ("LTX-2.0, distilled", {}, 8, True),
        ("LTX-2.3, distilled", LTX_2_3, 8, True),
    ):
        plain = count_ltx2(config, steps, distilled=distilled)
        counts = (
            count_ltx2(config, steps, distilled=distilled, motion_prompt=TIMELINE, **options)
            for options in ({}, {"motion_crossfade": 16}, {"cache_text_projections": False})
        )
        extras = " | ".join(f"{count / plain - 1:+.2%}" for count in counts)
        print(f"| {name} | {plain / 1e15:.1f} PFLOP | {extras} |", flush=True)
    for name, layers, sizes in (
        ("Wan 2.1 1.3B, one pass", 30, {"num_attention_heads": 12, "ffn_dim": 8960}),
        ("Wan 2.1 14B, one pass", 40, {}),
    ):
        plain, timeline = (count_wan(texts, layers, **sizes) for texts in (1, 21))
        print(f"| {name} | {plain / 1e15:.1f} PFLOP | {timeline / plain - 1:+.2%} |")


if __name__ == "__main__":
    main()
