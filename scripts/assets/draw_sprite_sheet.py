"""Build the `sprites` sprite sheet from Noto Color Emoji (Debian: fonts-noto-color-emoji).

The package already includes the sheet. Run this script after changing the list of objects:

    python scripts/assets/draw_sprite_sheet.py
"""

from __future__ import annotations

from pathlib import Path

from PIL import Image, ImageDraw, ImageFont

from demo_t2v.synthetic.sprites.renderer import CELL, COLUMNS, OBJECTS, SHEET

FONT = Path("/usr/share/fonts/truetype/noto/NotoColorEmoji.ttf")
FONT_SIZE = 109  # the only size for which the font has bitmaps

EMOJI = {
    "car": "🚗", "rocket": "🚀", "balloon": "🎈", "fish": "🐟", "bus": "🚌", "tractor": "🚜",
    "airplane": "🛩", "sailboat": "⛵", "banana": "🍌", "carrot": "🥕", "eggplant": "🍆",
    "strawberry": "🍓", "pear": "🍐", "ice cream": "🍦", "tree": "🌲", "cactus": "🌵",
    "umbrella": "☂", "key": "🔑", "guitar": "🎸", "hat": "🎩", "shoe": "👟", "bell": "🔔",
    "duck": "🦆", "frog": "🐸", "whale": "🐳", "butterfly": "🦋", "octopus": "🐙", "chick": "🐤",
    "snail": "🐌", "pig": "🐖", "mushroom": "🍄", "ghost": "👻",
}  # fmt: skip


def render_emoji(emoji: str, font: ImageFont.FreeTypeFont) -> Image.Image:
    """Render an emoji, crop it to its bounding box, and center it in a CELL x CELL RGBA image."""
    canvas = Image.new("RGBA", (180, 180))
    ImageDraw.Draw(canvas).text((20, 20), emoji, font=font, embedded_color=True)
    box = canvas.getbbox()
    if box is None:
        raise SystemExit(f"{FONT} has no glyph for {emoji!r}")
    ink = canvas.crop(box)
    side = max(ink.size)
    square = Image.new("RGBA", (side, side))
    square.paste(ink, ((side - ink.width) // 2, (side - ink.height) // 2))
    return square.resize((CELL, CELL), Image.Resampling.LANCZOS)


def main() -> None:
    font = ImageFont.truetype(FONT, FONT_SIZE)
    rows = -(-len(OBJECTS) // COLUMNS)
    sheet = Image.new("RGBA", (COLUMNS * CELL, rows * CELL))
    for index, thing in enumerate(OBJECTS):
        row, column = divmod(index, COLUMNS)
        sheet.paste(render_emoji(EMOJI[thing], font), (column * CELL, row * CELL))
    sheet.save(SHEET, optimize=True)
    print(f"Wrote {len(OBJECTS)} objects to {SHEET}")


if __name__ == "__main__":
    main()
