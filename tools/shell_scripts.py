"""Run ShellCheck on every shell script: the files, and drkit's string constants whose names end in ``SCRIPT``."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from importlib import import_module
from pathlib import Path

_ROOT = Path(__file__).parents[1]
_EXTRACTED = Path("build/shell-scripts")
_SHELLCHECK = (
    str(Path(sys.executable).with_name("shellcheck")),
    "--severity=warning",
    "--exclude=SC2174",  # `mkdir -p -m` is meant for the last directory only
)
_SHEBANG = re.compile(rb"#!.*\b(ba)?sh\b")
_SCRIPT_CONSTANT = re.compile(r"^(\w*SCRIPT)\b.* = ", re.MULTILINE)
"""Captures the name in a line such as ``_RUN_SCRIPT: Final = …``."""

_PART_OF_A_SCRIPT = (
    "--shell=dash",  # POSIX and `local`, which BusyBox has too
    "--exclude=SC2034,SC2154",  # one part sets a variable, and another reads it
    "--exclude=SC1007",  # `a= b=` clears two variables
)
"""The options for a text without a shebang. drkit joins such parts, and runs them with the ``sh`` of a node or pod."""


def main() -> int:
    """Check the scripts, and return the exit code."""
    os.chdir(_ROOT)
    files = _list_project_files()
    drkit_modules = [file for file in files if file.suffix == ".py" and file.is_relative_to("drkit")]
    files += _extract_constants(drkit_modules)

    programs = [file for file in files if _SHEBANG.match(file.read_bytes())]
    parts = [file for file in files if file.suffix == ".sh" and file not in programs]

    status_of_programs = subprocess.call([*_SHELLCHECK, *programs])
    status_of_parts = subprocess.call([*_SHELLCHECK, *_PART_OF_A_SCRIPT, *parts])

    return status_of_programs or status_of_parts


def _list_project_files() -> list[Path]:
    names = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard"], text=True)

    return [file for file in map(Path, names.splitlines()) if file.is_file()]


def _extract_constants(sources: list[Path]) -> list[Path]:
    """Write each constant to a file that is named after it. Many are f-strings, so their modules are imported."""
    shutil.rmtree(_EXTRACTED, ignore_errors=True)
    _EXTRACTED.mkdir(parents=True)

    for source in sources:
        module = ".".join(source.with_suffix("").parts)
        code = source.read_text(encoding="utf-8")

        for name in _SCRIPT_CONSTANT.findall(code):
            script = getattr(import_module(module), name)

            is_template = re.search(rf"\b{name}\.format\b", code)
            if is_template:
                script = script.format_map(defaultdict(lambda: "$value"))

            if isinstance(script, str):
                (_EXTRACTED / f"{module}.{name}.sh").write_text(script, encoding="utf-8")

    return sorted(_EXTRACTED.iterdir())


if __name__ == "__main__":
    sys.exit(main())
