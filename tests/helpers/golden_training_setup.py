"""The clips, stand-ins and summaries that both trainers use for `training.safetensors`."""

import csv
import json

import av
import numpy as np
import torch
from torch.nn import functional as F

from helpers.golden import read_setup, weight

SETUP = read_setup("training.safetensors")
DROPOUT_DRAWS = torch.from_numpy(np.random.default_rng(0).random(4096))


def fixed_dropout(x, p=0.5, training=True, inplace=False):  # noqa: ARG001
    """Apply dropout with a mask that does not depend on the generator or the batch size."""
    if not training or not p:
        return x
    mask = (p <= DROPOUT_DRAWS).to(x) / (1 - p)
    return x * mask.repeat(x.numel() // len(mask)).view(x.shape)


class SmallFlow(torch.nn.Module):
    """A fast replacement for `raft_small` that predicts one displacement per pair of frames."""

    def __init__(self):
        super().__init__()
        self.register_buffer("matrix", weight("flow", (2, 3 * 8 * 8)))

    def forward(self, first, second):
        change = F.adaptive_avg_pool2d(second - 0.9 * first, 8).flatten(1)
        shift = torch.tanh(F.linear(change, self.matrix))
        return [shift[:, :, None, None].expand(-1, -1, *first.shape[2:])]


def write_dataset(folder, clips):
    """Write lossless 96x64 videos. None is longer than a clip, so each starts at frame 0."""
    (folder / "videos").mkdir(parents=True)
    with (folder / "train_sample.csv").open("w", newline="", encoding="utf-8") as file:
        rows = [(number, clip[0], "page") for number, clip in enumerate(clips)]
        csv.writer(file).writerows([("videoid", "name", "page_dir"), *rows])
    for number, (_, fps, frames) in enumerate(clips):
        tiles = np.random.default_rng(number).integers(256, size=(8, 12, 3), dtype=np.uint8)
        image = tiles.repeat(8, 0).repeat(8, 1)
        with av.open(folder / "videos" / f"{number}.mp4", "w") as video:
            stream = video.add_stream("libx264rgb", fps, {"qp": "0", "preset": "ultrafast"})
            stream.width, stream.height, stream.pix_fmt = 96, 64, "rgb24"
            for index in range(frames):
                moved = np.roll(image, (index * (number % 3 - 1), index), (0, 1))
                video.mux(stream.encode(av.VideoFrame.from_ndarray(moved, "rgb24")))
            video.mux(stream.encode())


def summarize(tensors, names):
    """Reduce each tensor to eight sums with random weights, which preserve relative errors."""
    rows = [tensors[n].flatten() * weight(f"{n}.sketch", [tensors[n].numel()]) for n in names]
    return torch.stack([row.view(8, -1).sum(1) for row in rows])


def summarize_groups(tensors):
    return {group: summarize(tensors, names) for group, names in SETUP["trained"].items()}


def read_deepspeed_config(root):
    """Read the training JSON of a repository, and adapt it to three steps of a small model."""
    settings = json.loads((root / "ds_configs/ds_config_train.json").read_text("utf-8"))
    settings |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}
    settings["tensorboard"] = {"enabled": False}
    settings["gradient_clipping"] /= 2  # so that the gradients of the small model are clipped
    # The official code pins DeepSpeed 0.13.1, which ignores the stair counts.
    settings["scheduler"]["params"] |= {"cycle_first_stair_count": 0, "cycle_second_stair_count": 0}
    return settings
