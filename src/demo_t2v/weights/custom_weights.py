"""Find, validate and apply the LoRAs and single-file transformers of a third-party backbone.

Validation needs only the model's config files, so it runs before the weights are downloaded.
Importing this module imports torch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
from diffusers.loaders import PeftAdapterMixin

from demo_t2v.backbones.specs import get_spec
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import TRANSFORMERS, LoraOptions, get_flag
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.loaders.lora.demo import require_peft
from demo_t2v.loaders.lora.effects import change_loras
from demo_t2v.loaders.lora.files import find_lora_file, read_lora
from demo_t2v.loaders.lora.transformer import TRANSFORMER, add_lora, match_transformer_lora
from demo_t2v.loaders.model_folder import iter_components
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import find_file
from demo_t2v.weights.expert_names import find_lora_experts, find_named_expert
from demo_t2v.weights.single_file import CONNECTORS, TransformerFile, inspect_single_file

if TYPE_CHECKING:
    from demo_t2v.backbones.motion_prompts import MotionPromptMixin

_EXPERTS: Final = {"high": TRANSFORMERS[:1], "low": TRANSFORMERS[1:], "both": TRANSFORMERS}


@dataclass(frozen=True)
class ValidatedLora:
    """A LoRA that has been read from its file and checked against the model."""

    file: Path
    strength: float
    expert: str
    states: Mapping[str, Mapping[str, torch.Tensor]]
    """The peft state dict of each component that the LoRA applies to."""

    def count_parameters(self, component: str) -> int:
        """Return the number of parameters that the LoRA adds to a component."""
        return sum(tensor.numel() for tensor in self.states.get(component, {}).values())


def find_custom_weights(
    model_name: str, folder: Path, index: Mapping[str, Any], config: InferenceConfig
) -> tuple[list[ValidatedLora], dict[str, TransformerFile]]:
    """Return the LoRAs and transformer files named in `config`, downloading them if needed.

    `folder` holds the model's configs, and `index` is its `model_index.json`.

    Raises:
        UserError: If a file is missing, corrupt or incompatible with the model, if the model lacks
            the requested expert, or if a required package is not installed.
        ConnectionError: If a file is on the Hub and the Hub is unreachable.
    """
    networks = _build_meta_components(model_name, folder, index)
    has_experts = networks.keys() >= {*TRANSFORMERS}
    _check_options(model_name, has_experts, config)
    has_strength = "lora_strength" in config.model_fields_set
    lora_files = [find_lora_file(options.source) for options in config.loras]
    experts = ["both"] * len(lora_files)
    if has_experts:
        experts = _select_experts(model_name, config.loras, lora_files)
    loras = []
    for options, file, expert in zip(config.loras, lora_files, experts, strict=True):
        states = _read_lora(model_name, file, expert, networks, has_strength)
        loras.append(ValidatedLora(file, options.strength, expert, states))
    paths = {
        name: find_file(source, "transformer file", (), (".gguf", ".safetensors"))
        for name, source in config.transformer_files.items()
    }
    files: dict[str, TransformerFile] = {}
    for name, path in paths.items():
        source, named = config.transformer_files[name], find_named_expert(path, [*paths.values()])
        # One expert's file may serve as both transformers.
        is_shared = [*config.transformer_files.values()].count(source) > 1
        if has_experts and named and name not in _EXPERTS[named] and not is_shared:
            raise ConfigError(
                f"{source} is named for the {named}-noise expert, but is used as "
                f"{get_flag(name)}. Pass it as {get_flag(_EXPERTS[named][0])}, or rename the file."
            )
        if path.suffix == ".gguf":
            _check_gguf_support(config)
        files[name] = inspect_single_file(
            path, networks[name], model_name, networks.get(CONNECTORS)
        )
    return loras, files


def apply_loras(pipeline: MotionPromptMixin, loras: Sequence[ValidatedLora]) -> None:
    """Load LoRAs into a pipeline. Call this before fp8 casting."""
    strengths: dict[str, dict[str, float]] = defaultdict(dict)
    with change_loras(getattr(pipeline, name) for name in {n for x in loras for n in x.states}):
        for number, lora in enumerate(loras):
            for name, state in lora.states.items():
                add_lora(getattr(pipeline, name), state, f"lora_{number}")
                strengths[name][f"lora_{number}"] = lora.strength
        for name, adapters in strengths.items():
            getattr(pipeline, name).set_adapters([*adapters], [*adapters.values()])


def _check_options(model_name: str, has_experts: bool, config: InferenceConfig) -> None:
    """Run the option checks that do not require downloading a file."""
    if not has_experts:
        for key, is_set in (
            ("transformer_2", config.transformer_2 is not None),
            ("lora_expert", any(lora.expert in ("high", "low") for lora in config.loras)),
        ):
            if is_set:
                raise ConfigError(
                    f"{model_name} has a single transformer rather than separate high-noise and "
                    f"low-noise experts. Remove {get_flag(key)} or use a Wan 2.2 A14B model."
                )
    if config.loras:
        require_peft()
    sources = config.transformer_files.values()
    if any(".gguf" in source for source in sources):
        _check_gguf_support(config)


def _check_gguf_support(config: InferenceConfig) -> None:
    if not find_spec("gguf"):
        raise ModelError(f"GGUF files require gguf. Run `{get_install_command('gguf')}`.")
    if config.offload == "sequential":
        raise ConfigError("GGUF files do not support --offload sequential. Use --offload group.")


def _build_meta_components(
    model_name: str, folder: Path, index: Mapping[str, Any]
) -> dict[str, Any]:
    """Build the components that accept LoRAs on the meta device."""
    networks = {}
    for name, library, kind in iter_components(index):
        if name not in get_spec(index).networks or library == "transformers":
            continue
        module = library if library == "diffusers" else f"diffusers.pipelines.{library}"
        try:
            network_class = getattr(import_module(module), kind)
        except (ImportError, AttributeError):
            raise ModelError(
                f"{model_name} requires {kind}, which is not available in the installed version of "
                "diffusers. Run `pip install -U diffusers`."
            ) from None
        if issubclass(network_class, PeftAdapterMixin):
            config = read_json_object(folder / name / "config.json")
            with torch.device("meta"):
                networks[name] = network_class.from_config(config)
    return networks


def _read_lora(
    model_name: str, file: Path, expert: str, networks: Mapping[str, Any], has_strength: bool
) -> dict[str, Mapping[str, torch.Tensor]]:
    """Return the peft state dict of each component that a LoRA applies to."""
    lora = read_lora(file)
    if not has_strength:
        lora.check_config("Restore the file, or pass the LoRA's alpha / rank as --lora-strength.")
    states: dict[str, Mapping[str, torch.Tensor]] = {}
    for component, state in match_transformer_lora(lora, networks, model_name).items():
        names = _EXPERTS[expert] if component == TRANSFORMER else (component,)
        states |= {name: state for name in names if name in networks}
    updates = (w for state in states.values() for key, w in state.items() if "_A." not in key)
    if not any(tensor.count_nonzero() for tensor in updates):
        raise ModelError(f"The LoRA {file} has no effect because it is untrained (all zeros).")
    return states


def _select_experts(
    model_name: str, loras: Sequence[LoraOptions], files: Sequence[Path]
) -> list[str]:
    """Return and report each LoRA's expert: the requested one, or else the one in its name."""
    experts = find_lora_experts(files, [lora.expert for lora in loras])
    for lora, file, expert in zip(loras, files, experts, strict=True):
        if expert is None:
            inform(
                f"{lora.source} is applied to both experts of {model_name}. Pass --lora-expert to "
                "choose one."
            )
        elif lora.expert is None:
            inform(
                f"{lora.source} is applied to the {expert}-noise expert because of its name. Pass "
                "--lora-expert to override this."
            )
        elif (named := find_named_expert(file, files)) not in (None, expert):
            warn_once(
                f"{lora.source} is named for the {named}-noise expert, but is applied with "
                f"--lora-expert {expert}."
            )
    return [expert or "both" for expert in experts]
