"""Folders of small videos with made-up manifests, as `generate` would write them."""

import json

import numpy as np

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.data.video import write_video

USUAL = get_video_settings(InferenceConfig(num_inference_steps=4, guidance_scale=1))


def record(prompt="a dog runs", settings=None, **fields):
    base = {"id": "1", "prompt": prompt, "model": "tiny", "model_hash": "1111"}
    return base | {"settings_hash": "0", "settings": USUAL | (settings or {})} | fields


def write_folder(folder, *records, speed=1, size=32, length=8):
    """Write 0.mp4, 1.mp4 and so on. Each shows its own texture, which moves by `speed` pixels."""
    folder.mkdir(parents=True, exist_ok=True)
    lines = []
    for seed, entry in enumerate(records):
        file = folder / entry.get("file", f"{seed}.mp4")
        image = np.random.default_rng(seed).integers(256, size=(size // 4, size // 4, 3))
        image = image.astype(np.uint8).repeat(4, 0).repeat(4, 1)
        write_video(np.stack([np.roll(image, speed * n, 1) for n in range(length)]), file, 8)
        entry = {"file": file.name, "seed": seed, "sha256": hash_path(file)} | entry
        lines.append(json.dumps(entry) + "\n")
    (folder / "manifest.jsonl").write_text("".join(lines), encoding="utf-8")
