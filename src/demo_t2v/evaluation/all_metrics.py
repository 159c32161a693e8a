"""Registry of the metrics that `demo-t2v evaluate` computes and the models they need."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.errors import MissingWeightsError
from demo_t2v.evaluation.extractors.base import VideoFeatureExtractor
from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.extractors.image_encoders import (
    ClipEmbedder,
    ClipFidExtractor,
    DinoEmbedder,
)
from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.extractors.video_encoders import I3D, VideoMAE
from demo_t2v.evaluation.metrics.distribution import FID, FVD, INCEPTION_SCORE, KID
from demo_t2v.evaluation.metrics.embeddings import CLIP_CONSISTENCY, CLIPSIM, SUBJECT_CONSISTENCY
from demo_t2v.evaluation.metrics.metric import Metric, format_variant_name
from demo_t2v.evaluation.metrics.motion import DYNAMIC_DEGREE, FLICKER, FLOW_SCORE, WARP_ERROR
from demo_t2v.evaluation.results import MetricResult

_FLOW_METRICS = (FLOW_SCORE, DYNAMIC_DEGREE, WARP_ERROR)


def make_metrics(
    networks: FeatureExtractorConfig, with_real: bool, device: str = "auto"
) -> tuple[list[Metric], list[MetricResult]]:
    """Build the available metrics, and list each unavailable metric with the reason.

    A metric is unavailable if its weights were not specified or cannot be downloaded. Metrics that
    need real videos are also unavailable if `with_real` is False. Raises EvaluationError if the
    specified weights are invalid.
    """
    metrics: list[Metric] = []
    missing: list[MetricResult] = []
    for variant, load, group in _iter_metric_groups(networks, device):
        try:
            network = load()
        except (MissingWeightsError, ConnectionError) as error:
            names = [format_variant_name(metric.name, variant) for metric in group]
            option = error.missing_option if isinstance(error, MissingWeightsError) else ""
            missing += [
                MetricResult(name, None, {}, str(error), missing_option=option) for name in names
            ]
            continue
        for metric in group:
            bound = metric.with_extractor(network) if network else metric
            if metric.needs_real and not with_real:
                reason = "This metric requires real videos. Pass their folder with --real."
                missing.append(MetricResult(bound.name, None, {}, reason, missing_option="--real"))
            else:
                metrics.append(bound)
    return metrics, missing


def _iter_metric_groups(
    networks: FeatureExtractorConfig, device: str
) -> Iterator[tuple[str, Callable[[], VideoFeatureExtractor | None], Sequence[Metric]]]:
    """Yield a (variant, loader, metrics) tuple for each feature extractor.

    If the extractor cannot be loaded, the variant name is used to label its metrics in the results.
    """
    cache = networks.feature_cache
    yield (
        "",
        lambda: ClipEmbedder(networks.clip, cache, device),
        (CLIPSIM, CLIP_CONSISTENCY),
    )
    yield "", lambda: DinoEmbedder(networks.dino, cache, device), (SUBJECT_CONSISTENCY,)
    yield "", lambda: None, (FLICKER,)
    yield (
        "",
        lambda: FlowStatisticsExtractor.from_lucas_kanade(device, feature_cache=cache),
        _FLOW_METRICS,
    )
    yield (
        "RAFT",
        lambda: FlowStatisticsExtractor.from_raft(networks.raft, cache, device),
        _FLOW_METRICS,
    )
    yield (
        "",
        lambda: InceptionV3(networks.inception, cache, networks.image_frames, device),
        (FID, KID, INCEPTION_SCORE),
    )
    yield (
        "CLIP",
        lambda: ClipFidExtractor(networks.clip_fid, cache, device, networks.image_frames),
        (FID,),
    )
    yield "I3D", lambda: I3D(networks.i3d, cache, device), (FVD,)
    yield "VideoMAE", lambda: VideoMAE(networks.videomae, cache, device), (FVD,)
