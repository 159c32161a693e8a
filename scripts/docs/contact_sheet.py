"""Render an output folder as a contact sheet, with a row of six frames per video.

demo-t2v generate --prompts prompts/examples.csv --out outputs/examples
python scripts/docs/contact_sheet.py outputs/examples docs/examples.png
"""

from __future__ import annotations

import sys
from pathlib import Path

from demo_t2v.inference.outputs import read_manifest
from demo_t2v.visualization.grids import draw_contact_sheet


def main() -> None:
    folder, target = Path(sys.argv[1]), Path(sys.argv[2])
    videos = [(folder / file, entry["prompt"]) for file, entry in read_manifest(folder).items()]
    draw_contact_sheet(videos).save(target, optimize=True)
    print(f"wrote {target}: {len(videos)} videos")


if __name__ == "__main__":
    main()
