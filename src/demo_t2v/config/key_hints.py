"""Find the config key that an unknown name stands for.

A wrong hint is worse than none, because the suggested key may accept the value.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from difflib import SequenceMatcher
from typing import Any, Final

from demo_t2v.config.schema import build_key_map, get_literal_choices, get_pydantic_models

_FILLER_WORDS: Final = frozenset(
    ("adam", "dataloader", "enable", "global", "n", "num", "total", "train", "training", "use")
)
"""Words that do not change what a key means, as in `train_batch_size`."""
_NAMES_IN_OTHER_TOOLS: Final = {
    "num_steps": "max_steps iterations iters max_iters epoch epochs max_epochs",
    "batch_size": "bs per_device_batch_size",
    "lr": "learning_rate",
    "warmup_steps": "lr_warmup_steps warmup_epochs",
    "optimizer": "optim optimizer_type",
    "eps": "epsilon",
    "grad_clip": "max_grad_norm clip_grad_norm gradient_clip gradient_clip_val",
    "gradient_accumulation": "accumulate_grad_batches grad_accum grad_accumulation",
    "gradient_checkpointing": "grad_checkpoint grad_checkpointing",
    "mixed_precision": "precision fp16 bf16",
    "log_dir": "logdir out output output_dir out_dir save_dir",
    "log_interval": "logging_steps log_every log_every_steps",
    "save_ckp_interval": "checkpointing_steps checkpoint_interval save_steps save_every",
    "stall_timeout": "ddp_timeout",
    "tensorboard": "logging_dir",
    "keep_last": "checkpoints_limit save_limit",
    "preview_interval": "validation_steps validation_epochs sample_every_steps",
    "preview_prompts": "validation_prompt validation_prompts sample_prompts",
    "base": "pretrained pretrained_model_name_or_path model_path",
    "autoencoder": "vae",
    "resolution": "height width size",
    "noise_strength": "noise_offset",
    "lora.rank": "network_dim lora_dim lora_r",
    "lora.alpha": "network_alpha",
    "train_dataset.sample_fps": "fps frame_rate",
    "train_dataset.folder": "clips data_dir data_root dataset_path",
    "train_dataset.clips": "num_clips n_clips num_train_clips total_clips",
    "train_dataset.video_dir": "data_dir data_root",
    "train_dataset.data_seed": "dataset_seed",
    "fps": "frame_rate",
    "pretrained": "pretrained_model_name_or_path model_path",
    "prompts": "prompt_file",
    "motion_strength": "motion_scale",
    "offload": "cpu_offload",
    "dtype": "precision torch_dtype",
    "num_frames": "length video_length sample_frames",
    "guidance_scale": "cfg cfg_scale guidance",
    "negative_prompt": "n_prompt neg_prompt",
    "lora_strength": "lora_weight lora_scale",
    "scheduler": "sampler",
    "out": "output output_dir out_dir outdir save_dir",
}
"""Names in diffusers, transformers, Lightning, sd-scripts and AnimateDiff.

Filler words are listed only if they change the meaning, as in `num_clips`.
"""


def list_keys(kind: Any, tags: Collection[object]) -> dict[str, str]:
    """Map the accepted names of `kind` to their dotted keys.

    `tags` holds the values of `task` and `type`, which select among the members of a union.
    """
    models = get_pydantic_models(kind)
    keys = {}
    for model in models:
        tag = model.model_fields.get("task") or model.model_fields.get("type")
        if tag and len(models) > 1 and set(get_literal_choices(tag.annotation)).isdisjoint(tags):
            continue
        for name, field in model.model_fields.items():
            keys[field.alias or name] = field.alias or name
            for inner, key in list_keys(field.annotation, tags).items():
                keys[f"{name}.{inner}"] = f"{name}.{key}"
        keys |= {name: key for name, (key, *_) in build_key_map(model).items() if key in keys}
    return keys


def find_key(name: str, keys: Mapping[str, str], prefix: str = "") -> str | None:
    """Return the key that `name` stands for, or None if unsure.

    `keys` is a result of `list_keys`. Inside a section, `name` and `keys` omit its `prefix`.
    """
    if name in keys:
        return name
    if translations := translate_name(f"{prefix}{name}") or translate_name(name):
        local = (key.removeprefix(prefix) for key in translations)
        return next((key for key in local if key in keys), None)
    if similar := [key for key in keys if _has_same_words(name, key) or is_typo(name, key)]:
        return max(similar, key=lambda key: SequenceMatcher(None, name.lower(), key).ratio())
    found = [key for key in keys if _adds_or_omits_words(name, key)]
    rivals = [key for key in keys if contains_words(key, name)]
    is_unique = len({keys[key] for key in found + rivals}) == 1
    return found[0] if found and is_unique else None


def contains_words(key: str, name: str) -> bool:
    """Return True if `key` has all the words of `name`, so that it may be the intended key."""
    return set(_split_words(name)) <= set(_split_words(key))


def translate_name(name: str) -> list[str]:
    """Return the keys, of any config, that have the meaning of another tool's option."""
    for form in (name.lower().replace("-", "_"), "_".join(_split_words(name))):
        if keys := [key for key, names in _NAMES_IN_OTHER_TOOLS.items() if form in names.split()]:
            return keys
    return []


def describe_unit(name: str, key: str) -> str:
    """Return a remark to append to a hint if `name` counts epochs, or else an empty string."""
    return f" ({key} counts steps, not epochs)" if "epoch" in name.lower() else ""


def is_typo(name: str, key: str) -> bool:
    """Return True if `name` misspells `key`, with or without its filler words."""
    if name.lower() == key.replace("_", ""):
        return True
    stems = ("_".join(_split_words(text)) for text in (name, key))
    return _is_misspelling(name.lower(), key) or _is_misspelling(*stems)


def _is_misspelling(typed: str, known: str) -> bool:
    """Allow one added, missing, replaced or moved letter, or about two in a long name."""
    if len(typed) < 3 or abs(len(typed) - len(known)) > 1:
        return False
    ratio = SequenceMatcher(None, typed, known).ratio()
    unmatched = round((1 - ratio) * len(typed + known))
    if unmatched > 2:
        return ratio >= 0.9
    # In a short name, another first letter often gives another word, as in `flip` and `clip`.
    return sorted(typed) == sorted(known) or ratio >= (0.75 if typed[0] == known[0] else 0.85)


def _split_words(name: str) -> list[str]:
    return [word for word in re.findall(r"[^\W_]+", name.lower()) if word not in _FILLER_WORDS]


def _has_same_words(name: str, key: str) -> bool:
    words = sorted(_split_words(name))
    return bool(words) and words == sorted(_split_words(key))


def _adds_or_omits_words(name: str, key: str) -> bool:
    """Return True for `rank`, `warmup` or `snr_gamma`, but not for `unet` or `vae_batch_size`."""
    if "." in key:
        return _has_same_words(name, key.rpartition(".")[2])
    typed = _split_words(name)
    known = _split_words(key)
    if not typed:
        return False
    if len(typed) > len(known):
        return len(known) > 1 and typed[:-1] == known
    if len(typed) == 1:
        return typed == known[:-1]
    return len(typed) == len(known) - 1 and set(typed) < set(known)
