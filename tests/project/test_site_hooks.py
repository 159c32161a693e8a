"""The hooks that adapt GitHub's Markdown to the documentation site."""

import pytest

pytest.importorskip("mkdocs")

from site_hooks import on_page_content


def test_pipes_are_unescaped_only_in_tables():
    table = "<table>\n<td><code>walks {} jumps</code></td>\n</table>"
    block = r"<pre><code>grep 'a\|b'</code></pre>"
    page = (table.format(r"\|") + block) * 2
    assert on_page_content(page) == (table.format("|") + block) * 2
