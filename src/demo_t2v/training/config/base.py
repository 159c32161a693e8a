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
    """Random seed for weight initialization, noise and sample order. `train_dataset.data_seed` sets
    that dataset's clip starts, caption choices, synthetic clips and order of streamed shards."""
    num_steps: Annotated[int, Field(ge=1, le=MAX_TRAINING_STEPS)]
    """Total number of training steps."""
    batch_size: Annotated[int, Field(ge=1, le=MAX_VIDEOS)]
    """Global batch size: samples per step across all processes and micro-batches."""
    gradient_accumulation: Annotated[int, Field(ge=1, le=MAX_VIDEOS)] = 1
    """Number of micro-batches per step on each process."""
    mixed_precision: Literal["no", "bf16", "fp16"] = "no"
    """Autocast precision. Trainable weights stay in float32."""
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass. Saves memory but takes about a third longer."""
    deepspeed_config: OptionalPath = None
    """Path to a DeepSpeed JSON config (see `configs/deepspeed/`). If None, DeepSpeed is not
    used."""
    fsdp: bool = False
    """Shard the weights across processes with FSDP2 instead of replicating them with DDP."""
    optimizer: Literal[
        "adamw", "adamw8bit", "muon", "lion", "sgd", "adam", "adamax", "nadam", "radam", "rmsprop"
    ] = "adamw"
    """Optimizer. `adamw8bit` (bitsandbytes) stores 2 bytes of state per weight instead of 8.
    `adamw8bit` and `muon` cannot be combined with FSDP or ZeRO."""
    optimizer_args: UntypedMapping = Field(default_factory=dict)
    """More optimizer arguments, such as `momentum` for `sgd`. Not for `muon` or `adamw8bit`."""
    lr: Annotated[float, Field(gt=0)]
    """Peak learning rate."""
    lr_schedule: Literal["cosine", "one_cycle", "constant"] = "cosine"
    """Learning rate schedule after warmup. `cosine` decays to zero and `one_cycle` to nearly zero,
    but with `lr_floor`, `one_cycle` stays at that floor after twice `warmup_steps`. `constant`
    holds the rate until the final `decay_steps`."""
    warmup_steps: Annotated[int, Field(ge=0, le=MAX_TRAINING_STEPS)] = Field(
        default_factory=lambda keys: min(100, keys.get("num_steps", 0) // 10),
        json_schema_extra={"default": 100},
    )
    """Number of learning rate warmup steps. The default is at most a tenth of `num_steps`."""
    decay_steps: Annotated[int, Field(ge=0, le=MAX_TRAINING_STEPS)] = 0
    """With the `constant` schedule, decay the learning rate linearly to zero over this many final
    steps."""
    lr_floor: Annotated[float, Field(ge=0, le=1)] | None = None
    """With `one_cycle`, the fraction of the peak learning rate used at the start and again after
    twice `warmup_steps`, as in DeepSpeed's OneCycle. If None, follow PyTorch's OneCycleLR."""
    weight_decay: Annotated[float, Field(ge=0)] = Field(
        default_factory=_choose_weight_decay, json_schema_extra={"default": _WEIGHT_DECAY}
    )
    """Weight decay. It is decoupled for `adamw`, `adamw8bit`, `lion` and `muon`. The other
    optimizers add it to the gradient as an L2 penalty, so except for `sgd`, they default to 0."""
    betas: tuple[Annotated[float, Field(ge=0, lt=1)], Annotated[float, Field(ge=0, lt=1)]] = (
        0.9,
        0.99,
    )
    """AdamW betas: decay rates of the first and second moment estimates."""
    eps: Annotated[float, Field(gt=0)] = 1e-8
    """AdamW epsilon."""
    grad_clip: Annotated[float, Field(ge=0)] = 1.0
    """Maximum gradient norm for clipping. Set to 0 to disable clipping."""
    ema_decay: Annotated[float, Field(ge=0, lt=1)] | None = 0.999
    """Upper limit of the EMA decay, which rises to 0.99 at about step 460 and to 0.999 at step
    10,000. The exported model uses the EMA weights. Set to None to disable EMA."""
    log_interval: Annotated[int, Field(ge=1)] = 50
    """Number of steps between log records. The last step is always logged."""
    save_ckp_interval: Annotated[int, Field(ge=1)] = 500
    """Number of steps between checkpoints."""
    keep_last: Annotated[int, Field(ge=1)] = 3
    """Number of recent checkpoints to keep. Unless this key is set, fewer are kept if the disk is
    nearly full."""
    keep_every: Annotated[int, Field(ge=1)] | None = None
    """Also keep the first checkpoint at or after each multiple of this optimizer step count."""
    max_bad_steps: Annotated[int, Field(ge=1)] = 10
    """Stop after this many consecutive steps with a non-finite loss or gradient. Gradient overflows
    in fp16 do not count while the loss scale can still be lowered."""
    stall_timeout: Annotated[float, Field(gt=0)] | None = None
    """Exit with code 1, without saving, if no step finishes for this many seconds. Allow for
    checkpoints, validation and previews, which count. Time before the first step has finished,
    after the last step or while the job is suspended does not count. Only the command line applies
    this limit, so it never ends a notebook or another Python program. `null` turns it off."""
    tensorboard: OptionalPath = Path("tensorboard_log")
    """TensorBoard log folder, or `off`. The run is named after `log_dir`. A DeepSpeed JSON that
    enables TensorBoard chooses the folder instead. If another run already uses that folder, a new
    run gets a subfolder."""
    wandb: Annotated[str | None, BeforeValidator(none_if_off)] = None
    """Weights & Biases project to log to."""
    threads: Annotated[int, Field(ge=1, le=MAX_THREADS)] | None = None
    """Number of CPU threads. If None, use PyTorch's default."""
    num_workers: Annotated[int, Field(ge=0, le=MAX_THREADS)] = 0
    """Number of data loader workers per training process. With 0, batches are loaded in a
    background thread. This setting does not change which samples are loaded. Workers need Linux.
    If it is not set and a GPU encodes uncached video files, up to 8 workers decode them. Must be 0
    for uncached shards."""
    resolution: Annotated[int, Field(ge=8, le=MAX_RESOLUTION)] = 64
    """Height and width of the frames in pixels. A denoiser with a `base` inherits its size."""
    num_frames: Annotated[int, Field(ge=1, le=MAX_CLIP_FRAMES), Aliases("max_frames")] = 16
    """Number of frames per clip."""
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
