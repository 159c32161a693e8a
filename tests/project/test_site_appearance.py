"""Browser tests of the documentation site's theme and style sheet, on a site with one page."""

import shutil
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from helpers.browser import chromium, needs_chromium

pytest.importorskip("material")
expect = pytest.importorskip("playwright.sync_api").expect
build = pytest.importorskip("mkdocs.commands.build").build
load_config = pytest.importorskip("mkdocs.config").load_config

pytestmark = [needs_chromium, pytest.mark.slow]
ROOT = Path(__file__).parents[2]
PAGE = f"""# Title

A [link](#title) in a paragraph.

- A [`link`](#title) in a list.

| A [link](#title) in a header |
| --- |
| A [link](#title) in a cell |

```text
┌{"─" * 78}┐
│{" word" * 15}   │
└{"─" * 78}┘
```

```sh
demo-t2v{" --option" * 20}
```
"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    docs, site = tmp_path_factory.mktemp("docs"), tmp_path_factory.mktemp("site")
    (docs / "index.md").write_text(PAGE, encoding="utf-8")
    shutil.copy(ROOT / "docs/site.css", docs)
    hooks = tmp_path_factory.mktemp("hooks") / "content_hook.py"
    hooks.write_text("from site_hooks import on_page_content", encoding="utf-8")
    overrides = {"nav": ["index.md"], "plugins": [], "hooks": [str(hooks)]}
    build(
        load_config(str(ROOT / "mkdocs.yml"), docs_dir=str(docs), site_dir=str(site), **overrides)
    )
    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, chromium() as browser:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            page = browser.new_page(color_scheme="light")
            page.goto(f"http://127.0.0.1:{server.server_port}/")
            yield page
        finally:
            server.shutdown()


def test_theme_follows_the_system_until_the_reader_chooses_one(page):
    def expect_theme(name):
        page.reload()
        expect(page.locator("body")).to_have_attribute("data-md-color-scheme", name)

    expect_theme("default")
    page.emulate_media(color_scheme="dark")
    expect_theme("slate")
    page.get_by_title("Switch to light mode").click()
    expect_theme("default")


def test_links_are_underlined(page):
    links = page.locator("article").get_by_role("link", name="link", exact=True)
    lines = links.evaluate_all("links => links.map(a => getComputedStyle(a).textDecorationLine)")
    assert lines == ["underline"] * 4


@pytest.mark.parametrize("width", [390, 1366])
def test_commands_wrap_but_printed_tables_do_not(page, width):
    page.set_viewport_size({"width": width, "height": 768})
    count_lines = """block => {
        const range = document.createRange();
        range.selectNodeContents(block);
        return new Set([...range.getClientRects()].map(line => Math.round(line.top))).size;
    }"""
    table, command = page.locator("pre > code").all()
    assert table.evaluate(count_lines) == 3
    assert command.evaluate(count_lines) > 1
