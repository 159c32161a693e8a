"""MkDocs hooks that add `benchmarks/README.md` to the site and adapt GitHub's Markdown.

Links between that page and `docs/` are written for the repository, and adjusted here.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT: Final = Path(__file__).parents[2]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the page and its images."""
    for file in sorted((ROOT / "benchmarks").iterdir()):
        if file.suffix in (".md", ".png", ".webp"):
            files.append(File.generated(config, f"benchmarks/{file.name}", abs_src_path=str(file)))
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Rewrite the links that leave or enter `docs/`."""
    markdown = markdown.replace("../benchmarks/README.md", "benchmarks/README.md")
    return markdown.replace("](../docs/", "](../")


def on_page_content(html: str, **_: Any) -> str:
    """Remove the backslash that GitHub needs before a pipe in a table's code."""
    return re.sub(r"(?s)<table>.*?</table>", lambda table: table[0].replace("\\|", "|"), html)
