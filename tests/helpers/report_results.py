"""Made-up results with the metrics, magnitudes and model names of the paper's benchmarks."""

import numpy as np

from demo_t2v.evaluation.results import EvaluationResults, MetricResult, save_results
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.vbench import DIMENSIONS

CLIP = "(openai/clip-vit-base-patch32)"
USUAL = {
    f"CLIPSIM {CLIP}": (0.2941, "higher"),
    f"CLIP temporal consistency {CLIP}": (0.9712, "higher"),
    "temporal flickering": (96.02, "higher"),
    "flow score (Lucas-Kanade)": (2.51, ""),
    "dynamic degree (Lucas-Kanade)": (62.5, ""),
    "warp error (Lucas-Kanade)": (0.0006366, "lower"),
}
RAFT = {name.replace("Lucas-Kanade", "RAFT"): row for name, row in USUAL.items()}
TABLE_5 = ("dynamic_degree", "human_action", "temporal_flickering", "motion_smoothness")
METRICS = {
    "msr-vtt-2048": USUAL | {f"FID {CLIP}": (14.89, "lower"), "FVD (I3D)": (557.0, "lower")},
    "evalcrafter": USUAL | RAFT | {"Inception Score": (14.6, "higher")},
    "table 5": {f"VBench {name.replace('_', ' ')}": (0.904, "higher") for name in TABLE_5},
    "all of VBench": {f"VBench {name.replace('_', ' ')}": (0.62, "higher") for name in DIMENSIONS},
    "mine": USUAL,
}
UNPAIRED = ("FID", "FVD", "Inception Score")
RUNS = ("fine-tuned", "no-added-losses", "no-video-motion", "demo", "zeroscope")
MODELS = ["models/modelscopet2v", "models/demo", *(f"runs/paper/{run}/final" for run in RUNS)]


def make_results(subject, benchmark, index=0, num_videos=24):
    """Build the results of a benchmark's model number `index`."""
    rng = np.random.default_rng(index)
    rows = [{"name": f"{n}.mp4", "prompt": f"prompt {n}"} for n in range(num_videos)]
    metrics = []
    for name, (typical, better) in METRICS[benchmark].items():
        values = typical * rng.normal(1 - 0.004 * index, 0.01, num_videos)
        mean, margin = values.mean(), 2 * values.std() / num_videos**0.5
        # VBench's static filter keeps another number of videos for each model.
        count = 1875 - 37 * index if name == "VBench temporal flickering" else num_videos
        estimate = Estimate(mean, (mean - margin, mean + margin), count)
        metrics.append(MetricResult(name, estimate, {"estimator version": 4}, better=better))
        if not name.startswith(UNPAIRED):
            for row, value in zip(rows, values, strict=True):
                row[name] = value
    protocol = "vbench" if benchmark in ("table 5", "all of VBench") else benchmark
    return EvaluationResults(subject, "", {"protocol": protocol}, metrics, rows, {})


def save_all(folder, results):
    """Save each of the results in `folder`, and return the files."""
    files = [folder / f"{number}.json" for number in range(len(results))]
    for item, file in zip(results, files, strict=True):
        save_results(item, file)
    return files
