"""Checks for HTML reports: strict parsing, and layout measurements in a real browser."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

EVIL = "<script>alert(1)</script>&\x1b[2J\r\n"

_BROWSERS = ("chromium", "chromium-browser", "google-chrome")
browser_needed = pytest.mark.skipif(not any(map(shutil.which, _BROWSERS)), reason="no Chromium on this machine")


class Page(HTMLParser):
    """A parser that checks tag nesting and collects tags, attributes and text."""

    VOID = frozenset({"meta"})

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: set[str] = set()
        self.attributes: list[tuple[str, str]] = []
        self.texts: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes += [(name, value or "") for name, value in attrs]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes += [(name, value or "") for name, value in attrs]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


def self_contained(html: str) -> Page:
    """Parse a page and assert that it is well formed, with no scripts or external references."""
    page = Page()
    page.feed(html)
    page.close()

    assert page.open == []
    assert "script" not in page.tags
    assert not [value for name, value in page.attributes if name in {"src", "href", "action"} or name.startswith("on")]
    assert not re.search(r"@import|url\((?!#)", html)
    assert not [value for _, value in page.attributes if re.search(r"https?:", value)]
    return page


def evaluate_in_browser(html: str, script: str, width: int, scratch: Path) -> dict[str, Any]:
    """Return the result of the JavaScript function body ``script`` in a window of ``width`` pixels."""
    tail = f'<pre id="measured"></pre><script>\nconst value = (() => {{{script}}})();\n'
    tail += 'document.getElementById("measured").textContent = JSON.stringify(value);\n</script></body>'
    file = scratch / "page.html"
    file.write_text(re.sub(r"<meta http-equiv[^>]*>", "", html).replace("</body>", tail), encoding="utf-8")

    dumped = _run_browser(scratch, width, "--dump-dom", file.as_uri())
    match = re.search(r'<pre id="measured">(\{.*?\})</pre>', dumped)
    assert match is not None, dumped[-2000:]
    result: dict[str, Any] = json.loads(match[1])
    return result


def _run_browser(scratch: Path, width: int, *arguments: str) -> str:
    browser = next(filter(None, map(shutil.which, _BROWSERS)))
    argv = [browser, "--headless", "--disable-gpu", f"--window-size={width},2000", f"--user-data-dir={scratch}/profile"]
    argv += ["--disable-background-networking", "--disable-component-update", "--host-resolver-rules=MAP * ~NOTFOUND"]
    if os.geteuid() == 0:
        argv.append("--no-sandbox")
    return subprocess.run([*argv, *arguments], capture_output=True, text=True, timeout=240, check=True).stdout
