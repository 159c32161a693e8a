"""Cut the 72 Weizmann clips from MoCoGAN's image strips, and add our model-labelled captions.

    git clone https://github.com/sergeytulyakov/mocogan ../mocogan
    python scripts/docs/cut_weizmann_clips.py ../mocogan weizmann

The results in the manual use commit 937a99d of MoCoGAN. x264 is nondeterministic on CPUs with
AVX-512, so your clips may have slightly different compression noise.
"""

import argparse
import csv
from pathlib import Path
from typing import Final

import av
import numpy as np
from PIL import Image

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.core.errors import UserError
from demo_t2v.core.path_checks import make_folder

CAPTIONS: Final = Path(__file__).parents[2] / "data" / "weizmann"
SIZE: Final = 64
CLONE_ADVICE: Final = "Pass the folder from `git clone https://github.com/sergeytulyakov/mocogan`."


def read_frames(clone: Path, number: int) -> list[np.ndarray]:
    """Read the (H, W, 3) frames of a clip, which MoCoGAN stores side by side in one image."""
    pattern = f"data/actions/*/{number:08d}.jpg"
    strip = next(clone.glob(pattern), None)
    if strip is None:
        raise UserError(f"{clone} does not contain {pattern}. {CLONE_ADVICE}")
    try:
        with Image.open(strip) as image:
            return np.hsplit(np.asarray(image.convert("RGB")), image.width // SIZE)
    except (OSError, ValueError) as error:
        raise UserError(f"Cannot read the frames of {strip}: {error}. {CLONE_ADVICE}") from error


def write_clip(frames: list[np.ndarray], file: Path) -> None:
    """Encode a clip as for the reported results, which `write_video` would compress more."""
    with av.open(file, "w") as video:
        stream = video.add_stream("libx264", 25, {"crf": "12"}, width=SIZE, height=SIZE)
        for frame in frames:
            video.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        video.mux(stream.encode())


def cut_split(clone: Path, table: Path, folder: Path) -> None:
    rows = csv.DictReader(table.read_text(encoding="utf-8").splitlines())
    files = [folder / row["file_name"] for row in rows]
    clips = {file: read_frames(clone, int(file.stem)) for file in files}
    make_folder(folder)
    for file, frames in clips.items():
        write_clip(frames, file)
    (folder / table.name).write_bytes(table.read_bytes())
    print(f"Wrote {len(clips)} clips to {folder}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("clone", type=Path, help="a clone of MoCoGAN")
    parser.add_argument("out", type=Path, help="the folder that receives `train` and `held-out`")
    args = parser.parse_args()
    with handle_cli_errors():
        for split in ("train", "held-out"):
            cut_split(args.clone, CAPTIONS / split / "metadata.csv", args.out / split)


if __name__ == "__main__":
    main()
