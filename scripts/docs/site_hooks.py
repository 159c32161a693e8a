"""MkDocs hooks that add pages from outside `docs/` to the site and adapt GitHub's Markdown.

Links are written for the repository. On the site, the contents of `docs/` move up to the root, and
the other files keep their paths.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any, Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).parents[2]
ADDED: Final = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "benchmarks/README.md",
    "benchmarks/*.png",
    "benchmarks/*.webp",
    "configs/README.md",
    "examples/train.py",  # linked from CONTRIBUTING.md
)
"""Patterns of the files outside `docs/` that the site includes."""
LINK_PATH: Final = re.compile(r"(?<=\]\()[\w.][\w./-]*(?=[#)])")
"""The path of a relative link, without its anchor."""
DRAWING_START: Final = re.compile(r"(?s)<pre>(?=(?:(?!</pre>).)*└)")
"""The opening tag of a code block with a printed table or a folder tree."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the files from outside `docs/`."""
    for pattern in ADDED:
        for file in sorted(ROOT.glob(pattern)):
            name = file.relative_to(ROOT).as_posix()
            files.append(File.generated(config, name, abs_src_path=str(file)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Rewrite the links that leave or enter `docs/`."""
    name = page.file.src_uri
    return rewrite_links(markdown, name if page.file.generated_by else f"docs/{name}")


def rewrite_links(markdown: str, source: str) -> str:
    """Convert the links of the page whose path in the repository is `source` to site links."""
    site_folder = posixpath.dirname(source.removeprefix("docs/"))

    def rewrite(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link[0]))
        return posixpath.relpath(target.removeprefix("docs/"), site_folder or ".")

    return LINK_PATH.sub(rewrite, markdown)


def on_page_content(html: str, **_: Any) -> str:
    """Mark the blocks that must not wrap, and unescape the pipes in a table's code."""
    html = DRAWING_START.sub('<pre class="drawing">', html)
    return re.sub(r"(?s)<table>.*?</table>", lambda table: table[0].replace("\\|", "|"), html)
