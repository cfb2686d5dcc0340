"""Regenerate a picture in ``docs/images`` from real output.

``python -m tools.pictures build/drill.html`` takes a screenshot of a report, and needs Chromium.
"""

from __future__ import annotations

import argparse
import os
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

IMAGES = Path(__file__).resolve().parents[1] / "docs/images"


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
    parser.add_argument("file", type=Path)
    parser.add_argument("--height", type=int, default=1200, help="in pixels")
    arguments = parser.parse_args()
    take_screenshot(arguments.file, arguments.height)


if __name__ == "__main__":
    main()
