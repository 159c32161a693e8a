"""The table of renamed methods and attributes, and the code that restores their old names.

`tests/compat/test_aliases.py` tests each row.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

MEMBERS: Final[Mapping[str, Mapping[str, str]]] = {
    "backbones.activations.BatchSpec": {"frames_at_once": "frames_per_pass"},
    "backbones.motion_prompts.MotionPromptMixin": {
        "count_latents": "count_latent_frames",
        "encode_pictures": "encode_condition_images",
        "encode_videos": "encode_weighted_texts",
        "guided": "apply_guidance",
        "picture_class": "image_to_video_class",
        "scheduled": "override_scheduler_config",
        "shifted": "override_flow_shift",
        "weigh_texts": "split_motion_prompt",
    },
    "conditioning.timeline_reader.TimelineReader": {
        "frame": "parse_frame",
        "frames": "parse_frame_range",
        "read_bars": "read_pipe_separated",
        "share": "divide_frames",
        "timeline": "build_timeline",
    },
    "conditioning.vocabulary.Vocabulary": {"apart": "find_unseen_combination"},
    "core.hub.Repository": {"count_values": "count_parameters"},
    "data.clips.bad_videos.BadVideos": {"judge": "check_limit"},
    "data.clips.buckets.Buckets": {"shape_of": "select_shape", "vary": "has_variable_shape"},
    "evaluation.networks.clip.ClipEmbedder": {"prompt": "embed_prompt"},
    "evaluation.networks.flow.VideoFlow": {"statistics": "compute_statistics"},
    "evaluation.synthetic.disentanglement.Cell": {
        "content_right": "has_correct_content",
        "motion_right": "has_correct_motion",
    },
    "inference.outputs.OutputFolder": {"take_names": "update_names"},
    "model_zoo.convert.files.OfficialFiles": {"of": "from_unet_file"},
    "synthetic.scene.Scene": {"centres": "centers"},
    "synthetic.sprites.tracker.Match": {"path_with_angles": "find_path_near_angles"},
    "training.data.samples.Sample": {"at": "select_frames"},
    "training.distributed.base.Engine": {
        "average_weights": "gather_ema_weights",
        "load_average": "load_ema",
        "update_average": "update_ema",
    },
    "training.shutdown.ShutdownHandler": {"agree": "sync_ranks"},
    "web.fields.Choice": {"shown": "to_form_value"},
    "web.fields.Field": {"shown": "to_form_value"},
    "web.fields.ImageField": {"shown": "to_form_value"},
    "web.fields.IntervalField": {"shown": "to_form_value"},
    "web.fields.NumberField": {"shown": "to_form_value"},
    "web.fields.Seed": {"shown": "to_form_value"},
    "web.layout.PageLayout": {
        "follows": "poll_timer",
        "nearest": "suggestion_button",
        "sampling": "sampling_inputs",
        "starts": "submit_buttons",
    },
    "web.page.Page": {"connect_reloads": "connect_reload_events", "follow": "poll_generation"},
    "web.request.FormSpec": {
        "picture_size": "compute_video_size",
        "preset_of": "find_request_preset",
    },
    "web.results_panel.ResultsPanel": {
        "example": "show_example",
        "failed": "show_error",
        "finished": "show_result",
        "queued": "show_queued",
        "refused": "show_queue_full",
        "running": "show_progress",
        "started": "show_started",
        "stopped": "show_stopped",
        "unchanged": "keep_results",
    },
    "web.visitor.BackgroundGeneration": {"follow": "stream_updates", "look": "poll"},
}
"""Maps the current path of a class, relative to `demo_t2v`, to `{old name: new name}`."""


def add_member_aliases(cls: type, renames: Mapping[str, str]) -> None:
    """Make the old names work on `cls` and on all of its current and future subclasses.

    Both names of a method refer to the same function in every class. A subclass can therefore
    override either name and call either name through `super()`.
    """
    inherited = {old: new for old, new in renames.items() if hasattr(cls, new)}
    for old in renames.keys() - inherited.keys():
        setattr(cls, old, _forward_attribute(renames[old]))

    pending = [cls]
    while pending:
        subclass = pending.pop()
        _sync_names(subclass, inherited)
        pending += subclass.__subclasses__()

    original = vars(cls).get("__init_subclass__")

    def init_subclass(subclass: Any, /, **kwargs: Any) -> None:
        parent: Any = super(cls, subclass)  # type: ignore[arg-type]
        (original.__get__(None, subclass) if original else parent.__init_subclass__)(**kwargs)
        _sync_names(subclass, inherited)

    cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]


def _sync_names(cls: type, renames: Mapping[str, str]) -> None:
    """Bind both names of each member to its most derived definition, which may be in a mixin."""
    for names in renames.items():
        namespace = next(vars(base) for base in cls.__mro__ if vars(base).keys() & names)
        defined = [name for name in names if name in namespace]
        if len(defined) == 1:
            for name in names:
                setattr(cls, name, namespace[defined[0]])


def _forward_attribute(name: str) -> property:
    """Create a property that reads and writes the instance attribute `name`."""
    return property(lambda self: getattr(self, name), lambda self, new: setattr(self, name, new))
