"""Upper limits on user input, set well above real use.

The table in `docs/reference/limits.md` is generated from these constants and their docstrings.
"""

from typing import Final

MAX_PROMPT_LENGTH: Final = 10_000
"""Characters in a prompt or negative prompt."""
MAX_MOTION_PROMPT_LENGTH: Final = 100_000
"""Characters in a motion prompt or timeline."""
MAX_BLEND_TERMS: Final = 256
"""Prompts in a blend."""
MAX_TIMELINE_TERMS: Final = 1024
"""Prompts in a timeline, counting each prompt of a blend."""

MAX_TEXT_FILE_BYTES: Final = 10**9
"""Size of a prompt file or JSON file. Caption tables have no limit, unless they are YAML."""
MAX_PROMPT_FILE_LINES: Final = 5_000_000
"""Lines or rows in a prompt file. `generate` accepts a million prompts."""
MAX_CONFIG_BYTES: Final = 10**6
"""Size of a YAML or DeepSpeed config, also after expanding aliases."""
MAX_CONFIG_VALUES: Final = 20_000
"""Keys and values in a YAML config, after expanding aliases."""
MAX_YAML_TABLE_LENGTH: Final = 32_000_000
"""Characters in a YAML prompt file or caption table, also after expanding aliases."""
MAX_YAML_TABLE_VALUES: Final = 1_000_000
"""Keys and values in a YAML prompt file or caption table, after expanding aliases."""
MAX_YAML_VALUE_LENGTH: Final = 200_000
"""Characters in one YAML value."""
MAX_YAML_DEPTH: Final = 100
"""Nesting levels in YAML."""

MAX_VIDEOS: Final = 1_000_000
"""Videos per command, counting all columns of `compare`, and batch sizes."""
MAX_COMPARED_COLUMNS: Final = 32
"""Combinations of the values of `compare --vary` and `--run`."""
MAX_RESOLUTION: Final = 8192
"""Height, width, resolution and crop size in pixels."""
MAX_FRAMES: Final = 1025
"""Frames of a generated video, sliding window or crossfade."""
MAX_OUTPUT_FPS: Final = 120
"""Frame rate of a generated video."""
MAX_INFERENCE_STEPS: Final = 1000
"""Denoising steps."""
MAX_SCALE: Final = 1000
"""Guidance scales, motion strength and the magnitude of LoRA strengths and blend weights."""
MAX_CLIP_FRAMES: Final = 10_000
"""Frames of a training or evaluation clip."""
MAX_CLIP_FPS: Final = 1000
"""Frame rate of a training or evaluation clip."""
MAX_CLIPS: Final = 10**8
"""Clips in a synthetic dataset or validation set."""
MAX_SYNTHETIC_PROMPTS: Final = 100_000
"""`--trained`, `--held-out` and `--groups` of `evaluate`."""
MAX_TRAINING_STEPS: Final = 10**10
"""Steps of a training run, or of its warmup, decay or crop phase."""
MAX_MINUTES: Final = 10**6
"""Time budget of a training run in minutes."""
MAX_MODEL_LAYERS: Final = 1000
"""Layer counts in the `model` key of a training config."""
MAX_MODEL_WIDTH: Final = 65_536
"""Channel counts, head counts and hidden sizes in the `model` key of a training config."""
MAX_LORA_RANK: Final = 4096
"""Rank of a LoRA to train."""
MAX_VOCABULARY_SIZE: Final = 10**6
"""Tokens of a tokenizer to train."""
MAX_THREADS: Final = 1024
"""Threads or worker processes on one machine."""
MAX_RAY_ACTORS: Final = 10_000
"""Ray actors."""

MAX_PROMPT_CHARS: Final = 1800
"""Web UI: characters in a prompt, or in one line of the Grid tab."""
MAX_MOTION_CHARS: Final = MAX_PROMPT_CHARS
"""Web UI: characters in a motion prompt or timeline."""
MAX_KEY_CHARS: Final = 100
"""Web UI: characters in a visitor key, session ID or upload ID."""
MAX_FIELD_CHARS: Final = 10_000
"""Web UI: characters that any field can hold."""
MAX_REQUEST_BYTES: Final = 200_000
"""Web UI: size of a request, except for an upload."""
MAX_UPLOAD_BYTES: Final = 50 * 10**6
"""Web UI: size of an upload."""
MAX_UPLOAD_PIXELS: Final = 52_000_000
"""Web UI: pixels of an uploaded image. Larger baseline JPEGs are reduced."""
MAX_UPLOAD_RESOLUTION: Final = 20_000
"""Web UI: height and width of an uploaded image. Larger baseline JPEGs are reduced."""
MAX_STORED_UPLOADS: Final = 1000
"""Web UI: stored uploads. The least recently used are deleted."""
MAX_STORED_UPLOAD_BYTES: Final = 10**9
"""Web UI: total size of the stored uploads."""
MAX_VISITORS: Final = 1000
"""Web UI: remembered visitors. Visitors without results are forgotten first."""
MAX_QUEUE_SIZE: Final = 10_000
"""Web UI: `--max-queue`."""
