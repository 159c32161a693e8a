"""Read the manifest records of earlier releases, and recognize the videos that they generated.

| Version | Releases | What changed afterward |
|---|---|---|
| 1 | Before 0.5 | The defaults of Wan and LTX-Video |
| 2 | Before 0.7, and DEMO models up to 0.28 | LoRAs of Wan and LTX; LTX-2's noise schedule |
| 3 | Wan and LTX up to 0.28 | Seeds, model choice, a shift, `_was_corrected_in_version_4` |
| 4 | 0.29 | Checkpoint defaults, camera motion in prompts, `_was_corrected_in_version_5` |
| 5 | 0.30 | The defaults of LTX's distillation LoRAs, `_was_corrected_in_version_6` |
| 6 | 0.31 | The experts of Wan 2.2 LoRAs, as after versions 4 and 5: `had_other_experts` |
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from demo_t2v.backbones.specs import LTX, LTX2, is_distilled_ltx2
from demo_t2v.config import InferenceConfig, canonicalize_keys
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.inference.jobs import Job, derive_video_seed
from demo_t2v.inference.records import (
    DEMO_FAMILY,
    ENCODING,
    LORA_SCALING,
    OTHER_FAMILY,
    SUBSTITUTES,
    VideoRecord,
    find_differences,
    get_effective_settings,
)
from demo_t2v.loaders.built_in import (
    BUILT_IN,
    DEFAULT_MODEL,
    FORMER_DEFAULT_FINGERPRINT,
    FORMER_DEFAULT_MODEL,
)
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.upgrades import upgrade_model_name
from demo_t2v.weights.checkpoint_defaults import is_distillation_lora
from demo_t2v.weights.expert_names import find_experts_in_name

if TYPE_CHECKING:
    from demo_t2v.inference.request import Request

SAMPLING: Final = "sampling"
"""The difference that a video has if a later fix changes it."""
_GRID_COLUMN: Final = ", column "
_FLOAT_ID: Final = re.compile(rf"((?:^|^row |{_GRID_COLUMN})-?\d+)\.0(?=(-\d+)?($|{_GRID_COLUMN}))")
"""Matches `1.0`, also in a renamed duplicate (`1.0-2`) or a grid cell (`row 1.0, column 2.0`)."""
_FORMER_EXPERT_NAME: Final = re.compile(r"(?<![a-z])(high|low)[ _-]?noise")
_ABBREVIATED_EXPERT: Final = re.compile(r"(?i:[hl]n(?![a-z])|(hi|lo)[ ._-]?noise)")


def upgrade_record(record: dict[str, Any]) -> VideoRecord:
    """Give a record the current fields. Records with equal settings share one dict of them."""
    if "settings" not in record and "model_hash" in record:  # the settings were not nested
        nested = {key: record[key] for key in record.keys() - VideoRecord.__optional_keys__}
        record["settings"] = nested | {
            key: record[key] for key in ("negative_prompt", "speed") if key in record
        }
    if "settings" in record:
        record["settings"] = _canonicalize_settings(json.dumps(record["settings"]))
    if "model" in record:
        record["model"] = upgrade_model_name(record["model"], record.get("model_hash"))
    former = []
    if record.get("model_hash") == FORMER_DEFAULT_FINGERPRINT:
        if record.get("model") != FORMER_DEFAULT_MODEL:
            former.append("model")
        record["model"] = FORMER_DEFAULT_MODEL
    if "version" not in record and (settings := record.get("settings")):
        is_revised = record.pop("sampling_revision", None) is not None
        if is_revised:
            record["version"] = 3
        else:
            record["version"] = 2 if "flow_shift" in settings else 1
        record["family"] = OTHER_FAMILY if is_revised else DEMO_FAMILY
        if "timestep_spacing" not in settings:
            former.append("timestep_spacing")
        former.append(ENCODING)  # if there is one, it lacks the position of the chroma samples
        if record["version"] == 1 or "size" in record:  # one shift served all sizes
            former.append("flow_shift")
    if former:
        record["former_defaults"] = former
    return cast(VideoRecord, record)


@lru_cache(maxsize=256)
def _canonicalize_settings(text: str) -> dict[str, Any]:
    settings: dict[str, Any] = json.loads(text)
    with suppress(ConfigError):  # another tool's keys, such as `resolution: 512`
        settings, _ = canonicalize_keys(settings, InferenceConfig)
    return settings


def convert_float_id(name: str) -> str:
    """Return the ID that a workbook row stored as `name` has today.

    Before 0.9, the number 1 became the ID `1.0` if another ID in the workbook was not an integer.
    """
    return _FLOAT_ID.sub(r"\1", name)


def has_former_seed(record: VideoRecord, job: Job, base_seed: int) -> bool:
    """Return True if an earlier release gave the record's seed to the job in the record's row."""
    if record.get("version", 0) >= 4:
        return False
    name = record.get("id", "")
    if job.seed == base_seed + job.repeat:  # all seeds were derived
        # Interactive mode appends options to the ID after the seed has been derived.
        names = [*accumulate(name.split("-"), "{}-{}".format)]
    else:
        names = [name.rpartition(_GRID_COLUMN)[2]] if _FLOAT_ID.search(name) else []
    return record.get("seed") in [derive_video_seed(base_seed, n, job.repeat) for n in names]


def was_corrected(record: VideoRecord, request: Request, job: Job) -> bool:
    """Return True if a fix of the sampling since the record was written changes the job's video."""
    version, model = record.get("version", 0), request.model
    if version < 3 and not model.is_demo and (model.spec.family == "LTX-2" or model.loras):
        return True
    if _GRID_COLUMN in job.id and record.get("seed") != job.seed:  # a column shares its seed
        return True
    if version < 6 and _was_corrected_in_version_6(request):
        return True
    if version < 5 and _was_corrected_in_version_5(request, job):
        return True
    return version < 4 and _was_corrected_in_version_4(request, job)


def _was_corrected_in_version_6(request: Request) -> bool:
    model, config = request.model, request.config
    if not model.is_distilled_ltx or config.num_inference_steps != 8:  # the fixed noise levels
        return False
    if model.spec is LTX2:
        return config.guidance_scale > 1 and not is_distilled_ltx2(model.scheduler)
    return model.spec is LTX or model.scheduler.get("shift", 1) != 1


def _was_corrected_in_version_5(request: Request, job: Job) -> bool:
    """Return True for an LTX video from an image, whose compression depended on the cores."""
    return request.model.spec.family in ("LTX-Video", "LTX-2") and job.image is not None


def get_applied_settings(record: VideoRecord, request: Request) -> dict[str, Any]:
    """Return a record's effective settings, with the experts that its LoRAs were applied to.

    It does not matter to a video whether an option or a file's name has selected them.
    """
    settings = get_effective_settings(record)
    if "lora_experts" in request.shared and not settings.get("lora_expert"):
        settings["lora_expert"] = record.get("lora_experts") or _infer_experts(record, request)
    return settings


def had_other_experts(record: VideoRecord, request: Request) -> bool:
    """Return True if the record's release read other experts from the same names of the LoRAs."""
    if "lora_experts" in record or "lora_experts" not in request.shared:
        return False
    if record.get("settings", {}).get("lora_expert"):
        return False
    has_same_names = _list_lora_names(record) == _list_lora_names(request.shared)
    return has_same_names and _infer_experts(record, request) != request.shared["lora_experts"]


def _list_lora_names(record: VideoRecord) -> list[str]:
    value = record.get("settings", {}).get("lora") or []
    names = value if isinstance(value, list | tuple) else [value]
    return [get_public_name(str(name)) for name in names]


def _infer_experts(record: VideoRecord, request: Request) -> list[str]:
    """Return the experts of a record that lacks them. If in doubt, they are those of the request.

    A record keeps only the end of an absolute path, so a renamed LoRA's folder may be unknown.
    """
    loras, experts = request.model.loras, [*request.shared["lora_experts"]]
    names, current = _list_lora_names(record), _list_lora_names(request.shared)
    if len(names) != len(current):
        return experts
    files = [
        lora.file if name == own else _find_former_file(name, lora.file)
        for name, own, lora in zip(names, current, loras, strict=True)
    ]
    for index, file in enumerate(files):
        named = _find_former_experts(file, files, record.get("version", 0))
        if named or file.parent.name or names[index] == current[index]:
            experts[index] = named.pop() if len(named) == 1 else "both"
    return experts


def _find_former_file(name: str, file: Path) -> Path:
    """Return what a recorded name tells about the former path of the LoRA that is now `file`."""
    path = Path(name.replace("\\", "/"))
    if path.suffix != file.suffix:  # a folder or repository, whose file is unknown
        return Path()
    # A longer name may be a file on the Hub, which was not in a folder named for its repository.
    has_known_folder = len(path.parts) == 2 or path.parent.name == file.parent.name
    return path if has_known_folder else Path(path.name)


def _find_former_experts(file: Path, files: Sequence[Path], version: int) -> set[str]:
    """Return the experts that a release found in the name of one of `files`, or of its folder."""
    if version < 5:  # only `high_noise` and `low_noise`
        found = (
            _FORMER_EXPERT_NAME.findall(name.lower()) for name in (file.name, file.parent.name)
        )
        return {*next(filter(None, found), ())}
    if version < 6:  # no abbreviations
        file, *files = (Path(_ABBREVIATED_EXPERT.sub("xx", str(each))) for each in (file, *files))
    in_stem = find_experts_in_name(file.stem, (other.stem for other in files))  # with checkpoints
    return in_stem or find_experts_in_name(file.parent.name, (other.parent.name for other in files))


def _was_corrected_in_version_4(request: Request, job: Job) -> bool:
    model, config, defaults = request.model, request.config, request.model.defaults
    if model.is_demo:
        window = config.window_frames or defaults.frames
        stride = config.window_stride or model.index.get("window_stride") or window // 2
        had_ghost = stride >= window and config.num_frames > window and config.num_frames % window
        return bool(had_ghost) or (
            config.scheduler not in (None, "lcm") and _has_leading_spacing(model.folder)
        )
    if config.scheduler is None and model.scheduler.get("stochastic_sampling"):
        return True
    if model.spec.family == "LTX-Video":  # the text mask and length, and the image compression
        return job.image is not None or model.pipeline_class_name != "LTXConditionPipeline"
    if model.spec.family == "LTX-2":  # CFG replaced a distilled model's schedule
        return defaults.guidance <= 1 < config.guidance_scale and config.num_inference_steps == 8
    scales = (config.content_guidance_scale, config.motion_guidance_scale)
    intervals = (config.guidance_interval, config.content_guidance_interval)
    is_plain = {*scales} <= {None, defaults.guidance} and {
        *intervals,
        config.motion_guidance_interval,
    } <= {None, defaults.guidance_interval}
    uses_default = config.guidance_scale == defaults.guidance and None in scales
    return bool(defaults.guidance_2) and uses_default and not is_plain  # the low-noise expert


@lru_cache(maxsize=1)
def _has_leading_spacing(folder: Path) -> bool:
    scheduler = read_json_object(folder / "scheduler/scheduler_config.json")
    return bool(scheduler.get("timestep_spacing", "leading") == "leading")


def is_former_result(
    record: VideoRecord, request: Request, job: Job, differences: Sequence[str]
) -> bool:
    """Return True if the request gave this video in the release that wrote the record."""
    former = {SAMPLING, *record.get("former_defaults", ())}
    if record.get("version", 0) == 1 and not request.model.is_demo:
        former |= {"num_inference_steps", "guidance_scale", "negative_prompt"}
    if record.get("version", 0) < 4 and _had_shift_of_480p(record, request):
        former.add("flow_shift")
    if "lora_expert" in differences and had_other_experts(record, request):
        former.add("lora_expert")
    has_distillation_lora = any(is_distillation_lora(lora.file) for lora in request.model.loras)
    recognized_since = 6 if has_distillation_lora else 5
    if record.get("version", 0) < recognized_since and request.model.checkpoint_defaults:
        former |= _find_unrecognized_defaults(record, request)
    if (
        record.get("version", 0) < 5
        and LORA_SCALING in differences
        and _lacks_peft_configs(request)
    ):
        former.add(LORA_SCALING)  # it used to cover any config near the LoRA, even an unused one
    former -= {key for key, value in request.given if value is not None and key != "model"}
    if request.model.folder != BUILT_IN[DEFAULT_MODEL]:
        former.discard("model")
    # The camera's motion used to count as the character's, also for choosing the model.
    misread_camera = record.get("version", 0) < 5 and request.has_camera_motion
    if misread_camera and request.given.speed is not None:  # the adverb followed the camera
        former.update(SUBSTITUTES)
    if request.is_routed and (record.get("version", 0) < 4 or misread_camera):
        former.update(SUBSTITUTES)
        if "model" in differences and (settings := _route_like_before(record, request, job)):
            former |= {"model", "speed_calibration"}
            differences = find_differences(get_effective_settings(record), settings)
    return former.issuperset(differences)


def _lacks_peft_configs(request: Request) -> bool:
    """Return True if none of the request's LoRAs gets its alpha from an `adapter_config.json`."""
    from demo_t2v.loaders.lora.files import find_lora_file, find_peft_config  # imports torch

    return not any(find_peft_config(find_lora_file(lora.source)) for lora in request.config.loras)


def _find_unrecognized_defaults(record: VideoRecord, request: Request) -> set[str]:
    """Return the settings in which a record has the defaults of an unrecognized checkpoint."""
    unrecognized = replace(request.model, checkpoint_defaults=None)
    before, now = (
        get_video_settings(model.resolve_config(request.given))
        for model in (unrecognized, request.model)
    )
    return {key for key in before if record["settings"].get(key) == before[key] != now.get(key)}


def _had_shift_of_480p(record: VideoRecord, request: Request) -> bool:
    """Return True for a video of Wan 2.1 T2V 14B with the shift of 3 that only I2V should get."""
    model, config = request.model, request.config
    if model.accepts_image or model.defaults.flow_shift != 5:
        return False
    shift = replace(model.defaults, flow_shift_480p=3.0).get_flow_shift(config.height, config.width)
    return shift == 3 and record["settings"].get("flow_shift") is None  # the scheduler's own


def _route_like_before(record: VideoRecord, request: Request, job: Job) -> dict[str, Any] | None:
    """Return the job's settings with the record's model, if the command may have chosen it.

    The default model has changed, and each prompt used to get its own model.
    """
    names = {str(folder): name for name, folder in BUILT_IN.items()} | {n: n for n in BUILT_IN}
    name = names.get(record.get("model", ""))
    is_single = all(other.text_inputs == job.text_inputs for other in request.jobs)
    was_named = name == DEFAULT_MODEL and is_single and record.get("version", 0) < 4
    if name is None or was_named:
        return None
    defaults = request.resolve_settings(name)
    wanted = request.make_record(job)
    return get_effective_settings({**wanted, "settings": wanted["settings"] | defaults})
