"""The hooks that adapt GitHub's Markdown to the documentation site."""

import pytest

pytest.importorskip("mkdocs")

from site_hooks import on_page_content, rewrite_links


@pytest.mark.parametrize(
    ("source", "link", "expected"),
    [
        ("docs/index.md", "../CONTRIBUTING.md#style", "CONTRIBUTING.md#style"),
        ("docs/reference/limits.md", "../../benchmarks/README.md", "../benchmarks/README.md"),
        ("docs/reference/limits.md", "../motion.md#speed", "../motion.md#speed"),
        ("CHANGELOG.md", "docs/reference/limits.md#memory", "reference/limits.md#memory"),
        ("configs/README.md", "../docs/training.md", "../training.md"),
        ("configs/README.md", "../benchmarks/README.md", "../benchmarks/README.md"),
        ("CHANGELOG.md", "https://example.org/docs/a.md", "https://example.org/docs/a.md"),
        ("CHANGELOG.md", "#earlier-releases", "#earlier-releases"),
    ],
)
def test_repository_links_become_site_links(source, link, expected):
    assert rewrite_links(f"See [this]({link}).", source) == f"See [this]({expected})."


def test_pipes_are_unescaped_only_in_tables():
    table = "<table>\n<td><code>walks {} jumps</code></td>\n</table>"
    block = r"<pre><code>grep 'a\|b'</code></pre>"
    page = (table.format(r"\|") + block) * 2
    assert on_page_content(page) == (table.format("|") + block) * 2
