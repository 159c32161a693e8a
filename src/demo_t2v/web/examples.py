"""The example videos that the page opens with.

`scripts/assets/example_videos.py` makes their files.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from demo_t2v.conditioning.vocabulary import Vocabulary, tokens
from demo_t2v.config import InferenceConfig
from demo_t2v.inference.outputs import slug
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.web.request import GenerationRequest, Limits, Tab

EXAMPLES_FOLDER: Final = BUILT_IN["sprites"].parent / "examples"
TOY_EXAMPLES_FOLDER: Final = BUILT_IN["toys"].parent / "examples"
_TOYS: Final = ("toys", "toys-fast")


@dataclass(frozen=True)
class Example:
    """The settings of a finished video of a built-in model; others are the model's defaults."""

    name: str
    prompt: str
    seed: int
    motion_prompt: str = ""
    handles: Mapping[str, float] = field(default_factory=dict)
    folder: Path = EXAMPLES_FOLDER

    @property
    def file(self) -> Path:
        """Its video."""
        return self.folder / f"{slug(self.name, 60)}.mp4"

    @property
    def tab(self) -> Tab:
        """The tab that makes it."""
        return "decompose" if self.motion_prompt or self.handles else "generate"

    def request(self, limits: Limits) -> GenerationRequest:
        """The request that makes this video again."""
        values = limits.values(seed=self.seed, **self.handles)
        return limits.read_form(self.tab, self.prompt, self.motion_prompt, *values)


EXAMPLES: Final = (
    Example("a rocket takes off", "a rocket moves up and to the right in the sky", 0),
    Example("a frog bounces", "a frog bounces on the grass", 0),
    Example(
        "a frog: left, then up",
        "a frog in the sky",
        0,
        "0: a frog moves to the left in the sky; 8: a frog moves up in the sky",
    ),
    Example("a bell swings", "a bell swings in the snow", 0),
    Example("a butterfly circles", "a butterfly circles in the sky", 0),
    Example(
        "a fish: down, then left",
        "a fish in the sky",
        0,
        "0: a fish moves down in the sky; 8: a fish moves to the left in the sky",
    ),
    Example("a car drives off", "a car moves to the left quickly on the sand", 0),
    Example(
        "a mushroom moves like a car",
        "a mushroom on the grass",
        0,
        "a car moves to the right on the grass",
    ),
)

TOY_EXAMPLES: Final = tuple(
    Example(name, prompt, 0, motion, folder=TOY_EXAMPLES_FOLDER)
    for name, prompt, motion in (
        ("a dog runs", "a dog runs in the park", ""),
        ("an eagle flies", "an eagle flies in the sky", ""),
        ("a rocket takes off", "a rocket takes off in space", ""),
        (
            "a cat: to the right, then a jump",
            "a cat in the snow",
            "0: a cat walks to the right; 8: a cat jumps",
        ),
        ("a woman dances", "a woman dances on the beach at night", ""),
        ("a horse comes nearer", "a horse comes nearer in the field", ""),
        (
            "a car: to the left, then to the right",
            "a car in the city",
            "0: a car drives to the left; 8: a car drives to the right",
        ),
        ("a shark swims", "a shark swims in the sea", ""),
    )
)

TOY_PROMPTS: Final = (
    "a dog walks to the left in the park",
    "a rocket rises in space",
    "a rabbit jumps to the right in the field",
    "a car drives to the right in the city",
    "a cat jumps in the snow",
)
SPRITE_PROMPTS: Final = (
    "a rocket moves up and to the right in the sky",
    "a frog bounces on the grass",
    "a butterfly circles in the sky",
    "a balloon grows in the sky",
    "a car moves to the left on the sand",
)
PROMPTS: Final = (
    "slow motion flower petals fall from a blossom",
    "a horse gallops along a beach at sunset",
    "a paper boat drifts down a stream",
    "clouds roll over a mountain range",
)

# The built-in model misses some swings and spins; who stands still surprises nobody.
_AVOIDED: Final = {"swings", "spins", "stands"}


def surprise(vocabulary: Vocabulary, prompt: str) -> str:
    """A random prompt that the model knows, another one than `prompt`."""
    known = [text for text in vocabulary.prompts if text != prompt]
    good = [text for text in known if _AVOIDED.isdisjoint(tokens(text))]
    return random.choice(good or known or [prompt])


def example_videos(config: InferenceConfig) -> tuple[Example, ...]:
    """The example videos of a page's model; only built-in models as they are shipped have some."""
    changed = (config.lora, config.scheduler, config.cache) != (None, None, None)
    examples = {"toys": TOY_EXAMPLES, "sprites": EXAMPLES}
    return () if changed else examples.get(str(config.model), ())


def example_grid(config: InferenceConfig) -> tuple[str, str]:
    """Content prompts and motion prompts of a small grid, one a line."""
    if config.model in _TOYS:
        return "a dog in the park\na cat on the beach", "it runs to the left\nit jumps"
    if config.model in BUILT_IN:
        return "a rocket at night\na duck on the grass", "a car moves up\na car moves to the left"
    return "a horse on a beach\na dog in a forest", "it runs\nit jumps"


def example_prompts(config: InferenceConfig) -> tuple[str, ...]:
    """The example prompts of a page's model."""
    if config.model in _TOYS:
        return TOY_PROMPTS
    return SPRITE_PROMPTS if config.model in BUILT_IN else PROMPTS
