"""Config keys shared by all training stages."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field

from demo_t2v.config import Aliases, StrictConfig
from demo_t2v.config.field_types import ExpandedPath, OptionalPath, UntypedMapping, none_if_off
from demo_t2v.core.limits import (
    MAX_CLIP_FRAMES,
    MAX_MODEL_LAYERS,
    MAX_MODEL_WIDTH,
    MAX_RESOLUTION,
    MAX_THREADS,
    MAX_TRAINING_STEPS,
    MAX_VIDEOS,
)
from demo_t2v.training.config.derived import ACCEPTS_AUTO

_WEIGHT_DECAY: Final = 0.01
_COUPLED_OPTIMIZERS: Final = ("adam", "adamax", "nadam", "radam", "rmsprop")
"""Optimizers that normalize the sum of the gradient and the decay, which can erase weights."""


def _choose_weight_decay(keys: dict[str, Any]) -> float:
    is_decoupled = keys.get("optimizer_args", {}).get("decoupled_weight_decay")
    is_coupled = keys.get("optimizer") in _COUPLED_OPTIMIZERS and not is_decoupled
    return 0.0 if is_coupled else _WEIGHT_DECAY


def _check_model_sizes(sizes: dict[str, Any]) -> dict[str, Any]:
    for key, value in sizes.items():
        if isinstance(value, dict):
            _check_model_sizes(value)
        elif re.search("layers|channels|heads|_dim|hidden_size|intermediate_size", str(key)):
            limit = MAX_MODEL_LAYERS if "layers" in key else MAX_MODEL_WIDTH
            numbers = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(number, int) and number > limit for number in numbers):
                raise ValueError(f"`{key}` must be at most {limit:,}.")
    return sizes


class TrainConfig(StrictConfig):
    """Options common to every training task."""

    log_dir: ExpandedPath
    """Output folder for checkpoints, metrics and the trained weights (`final/`)."""
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    """Seed for weight initialization, noise and sample order."""
    num_steps: Annotated[int, Field(ge=1, le=MAX_TRAINING_STEPS)]
    """Total number of training steps."""
    batch_size: Annotated[int, Field(ge=1, le=MAX_VIDEOS)]
    """Samples per step, across all processes and micro-batches."""
    gradient_accumulation: Annotated[int, Field(ge=1, le=MAX_VIDEOS)] = 1
    """Micro-batches per step on each process."""
    mixed_precision: Literal["no", "bf16", "fp16"] = "no"
    """Autocast precision. Trainable weights stay in float32."""
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass. Saves memory but takes about a third longer."""
    deepspeed_config: OptionalPath = None
    """DeepSpeed JSON config; see `configs/deepspeed/`."""
    fsdp: bool = False
    """Shard the weights with FSDP2 instead of replicating them with DDP."""
    optimizer: Literal[
        "adamw", "adamw8bit", "muon", "lion", "sgd", "adam", "adamax", "nadam", "radam", "rmsprop"
    ] = "adamw"
    """`adamw8bit` (bitsandbytes) stores 2 bytes of state per weight instead of 8. `adamw8bit` and
    `muon` do not support FSDP or ZeRO."""
    optimizer_args: UntypedMapping = Field(default_factory=dict)
    """More optimizer arguments, such as `momentum` for `sgd`. Not for `muon` or `adamw8bit`."""
    lr: Annotated[float, Field(gt=0)]
    """Peak learning rate."""
    lr_schedule: Literal["cosine", "one_cycle", "constant"] = "cosine"
    """Schedule after warmup. `cosine` decays to zero, and `one_cycle` to nearly zero or
    `lr_floor`."""
    warmup_steps: Annotated[int, Field(ge=0, le=MAX_TRAINING_STEPS), ACCEPTS_AUTO] = Field(
        default_factory=lambda keys: min(100, keys.get("num_steps", 0) // 10),
        json_schema_extra={"default": 100},
    )
    """Warmup steps. `auto` is a tenth of `num_steps`, which also limits the default."""
    decay_steps: Annotated[int, Field(ge=0, le=MAX_TRAINING_STEPS)] = 0
    """With `constant`, decay linearly to zero over this many final steps."""
    lr_floor: Annotated[float, Field(ge=0, le=1)] | None = None
    """With `one_cycle`, the fraction of `lr` at the start and from twice `warmup_steps` on, as in
    DeepSpeed. If unset, follow PyTorch's OneCycleLR."""
    weight_decay: Annotated[float, Field(ge=0)] = Field(
        default_factory=_choose_weight_decay, json_schema_extra={"default": _WEIGHT_DECAY}
    )
    """Decoupled for `adamw`, `adamw8bit`, `lion` and `muon`. For the others, an L2 penalty that
    defaults to 0, except for `sgd`."""
    betas: tuple[Annotated[float, Field(ge=0, lt=1)], Annotated[float, Field(ge=0, lt=1)]] = (
        0.9,
        0.99,
    )
    """AdamW betas."""
    eps: Annotated[float, Field(gt=0)] = 1e-8
    """AdamW epsilon."""
    grad_clip: Annotated[float, Field(ge=0)] = 1.0
    """Maximum gradient norm; 0 disables clipping."""
    ema_decay: Annotated[float, Field(ge=0, lt=1)] | None = 0.999
    """Maximum EMA decay, or `null` for no EMA. The saved model uses the EMA weights.

    The decay rises to 0.99 at about step 460 and to 0.999 at step 10,000."""
    log_interval: Annotated[int, Field(ge=1)] = 50
    """Steps between log records."""
    save_ckp_interval: Annotated[int, Field(ge=1)] = 500
    """Steps between checkpoints."""
    keep_last: Annotated[int, Field(ge=1)] = 3
    """Recent checkpoints to keep. If unset, fewer are kept on a nearly full disk."""
    keep_every: Annotated[Annotated[int, Field(ge=1)] | None, ACCEPTS_AUTO] = None
    """Also keep the first checkpoint at or after each multiple of this optimizer step count.
    `auto` is about a quarter of `num_steps`."""
    max_bad_steps: Annotated[int, Field(ge=1)] = 10
    """Stop after this many consecutive steps with a non-finite loss or gradient.

    Gradient overflows in fp16 do not count while the loss scale can still be lowered."""
    stall_timeout: Annotated[float, Field(gt=0)] | None = None
    """Exit the CLI with code 1, without saving, if no step finishes for this many seconds. Allow
    time for checkpoints, validation and previews.

    Time before the first step has finished, after the last step or while the job is suspended does
    not count. The limit never ends a notebook or another Python program."""
    tensorboard: OptionalPath = Path("tensorboard_log")
    """TensorBoard folder, or `off`. A DeepSpeed JSON that enables TensorBoard takes precedence.

    The run is named after `log_dir`. If another run already uses that folder, a new run gets a
    subfolder."""
    wandb: Annotated[str | None, BeforeValidator(none_if_off)] = None
    """Weights & Biases project to log to."""
    threads: Annotated[int, Field(ge=1, le=MAX_THREADS)] | None = None
    """CPU threads. Defaults to PyTorch's choice."""
    num_workers: Annotated[int, Field(ge=0, le=MAX_THREADS)] = 0
    """Data loader workers per process (Linux only; not for uncached shards). If unset, up to 8 are
    used when a GPU encodes uncached video files.

    With 0, batches are loaded in a background thread. This setting does not change which samples
    are loaded."""
    resolution: Annotated[int, Field(ge=8, le=MAX_RESOLUTION)] = 64
    """Frame height and width in pixels. A denoiser inherits the size of its `base`."""
    num_frames: Annotated[int, Field(ge=1, le=MAX_CLIP_FRAMES), Aliases("max_frames")] = 16
    """Frames per clip."""
    model: Annotated[UntypedMapping, AfterValidator(_check_model_sizes)] = Field(
        default_factory=dict
    )
    """Architecture options, passed to the model's constructor."""

    def scale_to_steps(self, num_steps: int) -> Self:
        """Return a copy with `num_steps` steps and proportional warmup, decay and crop phases."""
        phases = ("warmup_steps", "decay_steps", "crop_steps")
        lengths = {name: getattr(self, name) for name in phases if hasattr(self, name)}
        scaled = {
            name: round(length * num_steps / self.num_steps) for name, length in lengths.items()
        }
        return self.model_copy(update={"num_steps": num_steps, **scaled})
