"""Regenerate the web UI's example videos, using the same code path as the web UI.

Usage: python scripts/assets/example_videos.py [MODEL ...]
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path

from demo_t2v.config import InferenceConfig
from demo_t2v.web.examples import get_example_videos
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.routing import SELECTABLE_MODELS
from demo_t2v.web.server import open_session


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=SELECTABLE_MODELS, help="Default: all models.")
    for model in parser.parse_args().models:
        config = InferenceConfig(model=model, device="cpu")
        examples = get_example_videos(config)
        if not examples:
            parser.error(f"{model} has no examples. Use one of: {', '.join(SELECTABLE_MODELS)}.")
        shutil.rmtree(examples[0].folder, ignore_errors=True)
        examples[0].folder.mkdir()
        with tempfile.TemporaryDirectory() as folder:
            session = open_session(config, Path(folder))
            for example in examples:
                *_, result = session.generate(example.to_request(session.limits))
                assert isinstance(result, GenerationResult)
                shutil.copyfile(result.videos[0].mp4, example.file)
                size = example.file.stat().st_size / 1000
                print(f"Wrote {example.file}: {size:.0f} kB", flush=True)


if __name__ == "__main__":
    main()
