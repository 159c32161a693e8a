"""The table of renamed methods and attributes, and the code that restores their old names.

`tests/compat/test_aliases.py` tests each row.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

MEMBERS: Final[Mapping[str, Mapping[str, str]]] = {
    "backbones.activations.BatchSpec": {
        "frames_at_once": "frames_per_pass",
        "rows": "effective_batch_size",
    },
    "backbones.motion_prompts.MotionPromptMixin": {
        "count_latents": "count_latent_frames",
        "cut_prompt": "truncate_prompt",
        "encode_pictures": "encode_condition_images",
        "encode_videos": "encode_weighted_texts",
        "for_pictures": "as_image_to_video",
        "guided": "apply_guidance",
        "index": "model_index",
        "picture_class": "image_to_video_class",
        "scheduled": "override_scheduler_config",
        "shifted": "override_flow_shift",
        "texts": "build_weighted_texts",
        "weigh_texts": "split_motion_prompt",
    },
    "backbones.specs.ModelDefaults": {"flow_shift_at": "get_flow_shift"},
    "conditioning.blend.Blend": {"ends": "endpoint_weights", "weights_at": "compute_weights"},
    "conditioning.grammar.Grammar": {
        "can_sequence": "supports_sequence",
        "can_show": "supports_motions",
        "write": "write_caption",
    },
    "conditioning.speed.SpeedAdverbs": {"steer": "apply_speed"},
    "conditioning.speed.SpeedCalibration": {"knob": "speed_to_knob"},
    "conditioning.timeline.Timeline": {
        "frame_weights": "compute_frame_weights",
        "latent_weights": "compute_latent_weights",
        "text_weights": "compute_text_weights",
    },
    "conditioning.timeline_reader.TimelineReader": {
        "frame": "parse_frame",
        "frames": "parse_frame_range",
        "read_bars": "parse_pipe_separated",
        "read_brackets": "parse_brackets",
        "read_relay": "parse_prompt_relay",
        "share": "divide_frames",
        "timeline": "build_timeline",
    },
    "conditioning.vocabulary.Vocabulary": {
        "apart": "find_unseen_combination",
        "describe": "format_warning",
        "join": "merge",
        "nearest": "find_nearest_prompt",
        "of": "from_captions",
        "unknown": "find_unknown_words",
    },
    "config.inference.InferenceConfig": {"guidance": "guidance_kwargs"},
    "core.hub.Repository": {
        "count_values": "count_parameters",
        "missing_bytes": "count_missing_bytes",
    },
    "data.clips.bad_videos.BadVideoTracker": {
        "count": "record_attempt",
        "examples": "format_examples",
        "failed": "num_failed",
        "judge": "check_limit",
    },
    "data.clips.buckets.ShapeBuckets": {
        "frames": "select_num_frames",
        "measure": "read_metadata",
        "shape": "read_shape",
        "shape_of": "select_shape",
        "size": "select_size",
        "vary": "has_variable_shape",
    },
    "data.clips.segments.SegmentedClips": {
        "of_same_video": "get_sibling_indices",
        "shapes": "get_clip_shapes",
    },
    "data.clips.video_clips.VideoClips": {
        "checksum": "compute_checksum",
        "look": "inspect_videos",
        "missing": "describe_missing",
        "name": "get_display_name",
        "of_same_video": "get_sibling_indices",
        "pieces": "count_segments",
        "pieces_of": "count_segments_from_metadata",
        "shapes": "get_clip_shapes",
        "versions": "get_file_stats",
        "video": "get_video",
    },
    "data.image_preprocessing.ImagePreprocessing": {"plain": "from_resolution"},
    "data.table.Table": {"rows": "iter_rows"},
    "data.video.decoding.VideoReader": {
        "count": "count_frames",
        "frames": "iter_frames",
        "frames_at": "iter_frames_at",
    },
    "data.video.images.AnimatedImageReader": {
        "count": "count_frames",
        "frames": "iter_frames",
        "frames_at": "iter_frames_at",
    },
    "data.video.sampling.ClipSamplingConfig": {
        "clip_rate": "compute_clip_fps",
        "indices": "sample_indices",
        "pieces": "count_segments",
    },
    "diffusion.caching.PassCache": {"begin": "start_step"},
    "diffusion.caching.StepCache": {"next_pass": "get_next_pass_cache"},
    "diffusion.guidance.ContentMotionGuidance": {
        "separates": "has_separate_scales",
        "uses_negative": "uses_negative_prompt",
    },
    "diffusion.guided_denoiser.GuidedDenoiser": {"for_frames": "select_frames"},
    "diffusion.noise.NoiseProcess": {
        "add": "add_noise",
        "clean_and_noise": "recover_latents_and_noise",
        "min_snr_weights": "get_min_snr_weights",
        "target": "get_target",
    },
    "evaluation.benchmark_config.BenchmarkConfig": {"changes": "find_changed_settings"},
    "evaluation.benchmark_run.BenchmarkRun": {"check": "run_preflight_checks"},
    "evaluation.extractors.base.ImageFeatureExtractor": {"frames": "embed_frames"},
    "evaluation.extractors.base.VideoFeatureExtractor": {"depends_on": "cache_key_settings"},
    "evaluation.extractors.clip.ClipEmbedder": {"prompt": "embed_prompt"},
    "evaluation.extractors.flow.FlowStatisticsExtractor": {
        "lucas_kanade": "from_lucas_kanade",
        "raft": "from_raft",
        "statistics": "compute_statistics",
    },
    "evaluation.extractors.inception.InceptionV3": {"logits": "compute_logits"},
    "evaluation.metrics.metric.Metric": {"by": "with_extractor"},
    "evaluation.results.EvaluationResults": {"figures": "estimates"},
    "evaluation.sensitivity.TextEncoders": {
        "of_clip": "from_clip",
        "of_model": "from_model",
        "states": "encode_prompts",
    },
    "evaluation.statistics.Proportion": {"estimate": "to_estimate", "of": "from_flags"},
    "evaluation.synthetic.disentanglement.ContentMotionGrid": {
        "colours": "color_distances",
        "relative_to_product": "joint_accuracy_ratio",
        "right": "accuracies",
        "tracks": "trajectory_distances",
    },
    "evaluation.synthetic.disentanglement.GridCell": {
        "colours": "color_histogram",
        "content_right": "has_correct_content",
        "motion_right": "has_correct_motion",
    },
    "evaluation.synthetic.prompts.SpritePrompt": {"draw": "render_video", "see": "classify_video"},
    "evaluation.synthetic.score.SourceScores": {
        "of": "from_results",
        "per_motion": "summarize_by_motion",
        "results": "to_results",
        "subset": "select_split",
    },
    "evaluation.synthetic.score.VideoScore": {"of": "from_metrics", "right": "criteria_met"},
    "evaluation.vbench.PromptSuite": {"coverage": "compute_coverage", "samples": "count_videos"},
    "evaluation.videos.VideoSource": {"describe": "build_metadata"},
    "evaluation.word_lists.WordLists": {"draw_groups": "sample_groups"},
    "inference.backends.processes.Coordinator": {
        "assign": "iter_assigned_batches",
        "counts": "get_counts",
        "record": "record_outcome",
        "records": "get_records",
    },
    "inference.grid.PromptGrid": {"jobs": "make_jobs"},
    "inference.jobs.Job": {"entry": "manifest_fields", "texts": "text_inputs"},
    "inference.jobs.JobFailure": {"entry": "failure_record"},
    "inference.manifest.Manifest": {"entries": "iter_records", "entry": "get_record"},
    "inference.outputs.OutputFolder": {
        "entries": "read_records",
        "file": "get_video_path",
        "missing": "find_missing_jobs",
        "record": "append_record",
        "shown": "get_display_path",
        "take_names": "update_names",
    },
    "inference.runner.Runner": {"videos": "generate_videos"},
    "inference.workload.Workload": {"summary": "summarize"},
    "loaders.motion_token_mixin.MotionTokenMixin": {
        "load_motion_word": "load_motion_token",
        "text_conditioner": "make_text_conditioner",
        "unload_motion_words": "unload_motion_tokens",
    },
    "model_zoo.convert.files.OfficialFiles": {"of": "from_unet_file"},
    "model_zoo.model.ModelInfo": {
        "complete": "resolve_config",
        "components": "components_folder",
        "kind": "pipeline_class_name",
        "lacking": "unsupported_options",
        "side_step": "size_multiple",
        "takes_image": "accepts_image",
    },
    "models.attention.Attention": {"with_map": "forward_with_attention_map"},
    "models.blocks.LayerConfig": {"transformer": "build_transformer"},
    "models.text.TextConditioner": {
        "eot_index": "find_eot_index",
        "motion_states": "encode_motion_ids",
        "motion_tokens": "tokenize_motion",
        "states": "encode_ids",
        "tokens": "tokenize",
    },
    "models.text.TextEmbeddings": {
        "frames": "select_frames",
        "join": "concatenate",
        "per_frame": "is_per_frame",
    },
    "models.unet.DemoUNet": {"start_from": "init_from_base"},
    "synthetic.rendering.Track": {"poses": "iter_poses"},
    "synthetic.scene.Scene": {"centres": "centers", "ellipse_share": "ellipse_fraction"},
    "synthetic.sprites.renderer.Trajectory": {"frame": "select_frame"},
    "synthetic.sprites.tracker.ObjectMatch": {"path_with_angles": "find_path_near_angles"},
    "synthetic.toys.captions.CaptionWriter": {
        "caption": "write_caption",
        "motion": "write_motion_prompt",
    },
    "training.checkpointing.CheckpointManager": {"begin": "discard_stale_checkpoints"},
    "training.config.base.TrainConfig": {"over": "scale_to_steps"},
    "training.config.denoiser.DenoiserTrainConfig": {
        "drop_probabilities": "get_dropout_probabilities",
        "dropped_prompts": "compute_dropout_fractions",
        "for_each_dataset": "split_by_dataset",
    },
    "training.data.chunks.ShardChunks": {
        "clips": "iter_clips",
        "total": "num_clips",
        "versions": "get_file_stats",
    },
    "training.data.chunks.SourceChunks": {
        "clips": "iter_clips",
        "total": "num_clips",
        "versions": "get_file_stats",
    },
    "training.data.feature_cache.FeatureCache": {"of_same_video": "get_sibling_indices"},
    "training.data.order.ClipOrder": {"in_buckets": "has_multiple_shapes"},
    "training.data.prefetch.Prefetcher": {"step": "iter_step_batches"},
    "training.data.samples.Sample": {"at": "select_frames", "of": "from_features"},
    "training.data.video_versions.VideoChangeDetector": {
        "changes": "list_changes",
        "metadata": "build_metadata",
    },
    "training.distributed.base.Engine": {
        "any": "any_rank",
        "average_weights": "gather_ema_weights",
        "check": "evaluate_probe",
        "finish": "prepare_export",
        "learning_rates": "get_learning_rates",
        "load_average": "load_ema",
        "loss": "compute_loss",
        "mean": "mean_across_ranks",
        "micro_batch": "micro_batch_context",
        "micro_batches": "iter_micro_batches",
        "optimizer_state": "gather_optimizer_state",
        "stopped": "make_stop_error",
        "update_average": "update_ema",
        "weights": "gather_weights",
    },
    "training.logging.LoggingBackend": {"add": "log_scalars", "show": "log_video"},
    "training.logging.RunLogger": {
        "begin": "generate_initial_previews",
        "seconds_left": "get_remaining_seconds",
    },
    "training.logging.TensorBoardBackend": {"add": "log_scalars", "show": "log_video"},
    "training.logging.WandbBackend": {"add": "log_scalars", "show": "log_video"},
    "training.sample_videos.PreviewGenerator": {
        "after": "generate_due_previews",
        "begin": "generate_initial_previews",
        "seconds_left": "get_remaining_seconds",
    },
    "training.shutdown.ShutdownHandler": {
        "agree": "sync_ranks",
        "fail": "record_error",
        "micro_batches": "iter_micro_batches",
    },
    "training.tasks.clip.ClipTask": {"prepare": "from_config", "tokens": "tokenize"},
    "training.tasks.denoiser.DenoiserTask": {
        "content_states": "encode_content",
        "motion_states": "encode_motion_ids",
        "pipeline": "build_pipeline",
        "text_states": "encode_text",
        "timesteps": "compute_timesteps",
        "with_latents": "encode_batch_frames",
    },
    "web.examples.Example": {"request": "to_request"},
    "web.fields.ChoiceField": {"shown": "to_form_value"},
    "web.fields.Field": {"shown": "to_form_value"},
    "web.fields.ImageField": {"shown": "to_form_value"},
    "web.fields.IntervalField": {"shown": "to_form_value"},
    "web.fields.NumberField": {"shown": "to_form_value"},
    "web.fields.SeedField": {"shown": "to_form_value"},
    "web.history.History": {"gallery": "list_gallery_items", "last_seed": "get_last_seed"},
    "web.layout.PageLayout": {
        "follows": "poll_timer",
        "nearest": "suggestion_button",
        "sampling": "sampling_inputs",
        "starts": "submit_buttons",
    },
    "web.page.Page": {
        "connect_reloads": "connect_reload_events",
        "enter": "on_page_load",
        "follow": "poll_generation",
        "hint": "show_prompt_hint",
        "leave": "on_page_close",
    },
    "web.request.FormSpec": {
        "form": "to_form_values",
        "handles": "motion_control_names",
        "of": "from_pipeline",
        "picture_size": "compute_video_size",
        "preset": "find_preset",
        "preset_of": "find_request_preset",
        "preset_values": "get_preset_values",
        "values": "get_initial_values",
    },
    "web.request.GenerationRequest": {
        "command": "format_command",
        "config": "to_config",
        "handles": "changed_motion_controls",
        "strengths": "motion_strengths",
        "texts": "prompt_texts",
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
    "web.visitor.VisitorRegistry": {"enter": "start_session", "leave": "end_session"},
}
"""Maps the current path of a class, relative to `demo_t2v`, to `{old name: new name}`."""
REMOVED: Final = {"backbones.motion_prompts.MotionPromptMixin": ("apply_guidance",)}
"""Maps a class in `MEMBERS` to the names of its methods that are defined in `methods`."""


def add_member_aliases(cls: type, renames: Mapping[str, str]) -> None:
    """Make the old names work on `cls` and on all of its current and future subclasses.

    The old and the new name of a method refer to the same function in every class. A subclass can
    therefore override either name and call either name through `super()`.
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
        parent: Any = super(cls, subclass)
        (original.__get__(None, subclass) if original else parent.__init_subclass__)(**kwargs)
        _sync_names(subclass, inherited)

    cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]


def _sync_names(cls: type, renames: Mapping[str, str]) -> None:
    """Bind the old and new name of each member to the first definition found in the MRO."""
    for names in renames.items():
        namespace = next(vars(base) for base in cls.__mro__ if vars(base).keys() & names)
        defined = [name for name in names if name in namespace]
        if len(defined) == 1:
            for name in names:
                setattr(cls, name, namespace[defined[0]])


def _forward_attribute(name: str) -> property:
    """Create a property that reads and writes the instance attribute `name`."""
    return property(lambda self: getattr(self, name), lambda self, new: setattr(self, name, new))
