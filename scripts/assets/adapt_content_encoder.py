"""Derive the content encoder of `tiny` from the content encoder of `toys`.

In the `toys` dataset, a caption without a scene means the character's default scene, so the
encoder gives "a dog" and "a dog in the park" nearly the same embeddings. `tiny` must tell them
apart to vary the scene with the seed. This script maps a caption without a scene to the mean
embedding of the possible scenes and leaves all other embeddings unchanged. The result stays frozen
in `make tiny`.

    python scripts/assets/adapt_content_encoder.py runs/tiny/content_encoder
"""

import argparse
import copy
from pathlib import Path

import numpy as np
import torch

from demo_t2v.models.text import TextConditioner, encode_penultimate_hidden_states
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.toys.captions import CaptionWriter, load_word_lists
from demo_t2v.synthetic.toys.decomposed import OPEN_SCENES
from demo_t2v.synthetic.toys.renderer import CHARACTERS, get_default_scene
from demo_t2v.synthetic.toys.sampling import sample_action_segments, sample_scene

BATCH_SIZE = 24
LEARNING_RATE = 6e-4


def sample_caption(rng: np.random.Generator) -> tuple[str, list[str]]:
    """Return a caption and, if it names no scene, one completed caption per possible scene."""
    character = str(rng.choice(list(CHARACTERS)))
    has_action = rng.random() < 0.8
    acts = sample_action_segments(character, 16, rng, (0.8, 0.2), (0, 1, 0)) if has_action else ()
    default = get_default_scene(character, ())
    scene = ("", default, sample_scene(character, acts, rng))[rng.integers(3)]
    caption = CaptionWriter(rng).write_caption(character, acts, scene, night=rng.random() < 0.2)
    phrases = [] if scene else [load_word_lists().scenes[name][0] for name in OPEN_SCENES[default]]
    return caption, [f"{caption} {phrase}" for phrase in phrases]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("out", type=Path, help="Output folder.")
    parser.add_argument("--steps", type=int, default=700, help="Number of training steps.")
    args = parser.parse_args()

    pipeline = DemoPipeline.from_pretrained("toys", dtype=torch.float32)
    teacher = pipeline.content_encoder
    student = copy.deepcopy(teacher).requires_grad_(True)
    text = TextConditioner(pipeline.tokenizer, teacher, None)
    optimizer = torch.optim.Adam(student.parameters(), betas=(0.9, 0.98))
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, LEARNING_RATE, args.steps, pct_start=0.05, cycle_momentum=False
    )
    rng = np.random.default_rng(0)
    for step in range(1, args.steps + 1):
        captions, completions = zip(*(sample_caption(rng) for _ in range(BATCH_SIZE)), strict=True)
        ids = text.tokenize(list(captions))
        with torch.no_grad():
            target = encode_penultimate_hidden_states(teacher, ids)  # (B, L, D)
            for row, end in enumerate(text.find_eot_index(ids)):
                if completions[row]:
                    # The padding tokens summarize the whole caption.
                    states = encode_penultimate_hidden_states(
                        teacher, text.tokenize(completions[row])
                    )
                    target[row, end:] = states[:, -1].mean(0)
        loss = (encode_penultimate_hidden_states(student, ids) - target).square().sum(-1).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        if step % 50 == 0:
            print(f"step {step}: squared error {loss.item():.4f}", flush=True)
    student.half().save_pretrained(args.out)


if __name__ == "__main__":
    main()
