"""Regenerate a picture in ``docs/images`` from real output.

``python -m tools.pictures page build/drill.html`` takes a screenshot of a report, and needs Chromium.
``python -m tools.pictures terminal NAME COMMAND...`` runs the commands and draws their output.
"""

from __future__ import annotations

import argparse
import os
import subprocess
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory

IMAGES = Path(__file__).resolve().parents[1] / "docs/images"
_COLUMNS, _LINE_HEIGHT, _WIDTH = 80, 19, 710


def draw_terminal(name: str, commands: list[str]) -> None:
    """Run shell commands in the current directory, and write what they print to ``NAME.svg``."""
    environment = {**os.environ, "COLUMNS": str(_COLUMNS), "PYTHONUNBUFFERED": "1"}
    lines = []
    for command in commands:
        output = subprocess.check_output(["sh", "-c", f"exec 2>&1; {command}"], env=environment, text=True)
        lines += [f'<tspan fill="#7ee787">$ {escape(command)}</tspan>', *map(escape, output.splitlines()), ""]
    height = _LINE_HEIGHT * len(lines) + 12
    texts = "".join(
        f'<text x="16" y="{28 + _LINE_HEIGHT * row}" xml:space="preserve">{line}</text>\n'
        for row, line in enumerate(lines)
        if line
    )
    (IMAGES / f"{name}.svg").write_text(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" viewBox="0 0 {_WIDTH} {height}"'
        ' font-family="monospace" font-size="14" fill="#e6edf3">\n'
        f'<rect width="{_WIDTH}" height="{height}" rx="8" fill="#161b22"/>\n{texts}</svg>\n',
        encoding="utf-8",
    )


def take_screenshot(page: Path, height: int) -> None:
    """Write the top of an HTML page to a PNG file with the same name."""
    with TemporaryDirectory() as profile:
        argv = ["chromium", "--headless", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"]
        argv += ["--no-sandbox"] if os.geteuid() == 0 else []
        argv += [f"--user-data-dir={profile}", f"--window-size=1160,{height}", f"--screenshot={IMAGES / page.stem}.png"]
        subprocess.run([*argv, page.resolve(strict=True).as_uri()], check=True, capture_output=True)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = parser.add_subparsers(dest="kind", required=True)
    page, terminal = kinds.add_parser("page"), kinds.add_parser("terminal")
    page.add_argument("file", type=Path)
    page.add_argument("--height", type=int, default=1200, help="in pixels")
    terminal.add_argument("name")
    terminal.add_argument("commands", nargs="+")
    arguments = parser.parse_args()
    if arguments.kind == "page":
        take_screenshot(arguments.file, arguments.height)
    else:
        draw_terminal(arguments.name, arguments.commands)


if __name__ == "__main__":
    main()
