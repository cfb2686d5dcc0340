"""Detect secrets in the output, arguments, environment and files of drkit commands."""

from __future__ import annotations

import base64
import json
import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from urllib.parse import quote, quote_plus

from tests.support.processes import command_line, descendants, environment
from tests.support.site import DRKIT, CommandResult, Site, finish
from tests.support.waiting import pause_after_polling

_SECONDS = 900.0
_POLL_SECONDS = 0.03
"""Short enough to catch every program that does real work, and long enough not to starve it of CPU."""
_TEMP_FILE_BYTES = 64 * 1024
"""How much of each temporary file is read while a command runs."""


def encoded_forms(secret: str) -> frozenset[bytes]:
    """Return the secret in plain, URL-quoted, JSON, hex and base64 form.

    The base64 form depends on the secret's offset in a longer text. Its first and last characters also depend on the
    surrounding bytes and are omitted.
    """
    raw = secret.encode()
    variants = {raw, raw.hex().encode(), json.dumps(secret)[1:-1].encode()}
    variants |= {quoted.encode() for quoted in (quote(secret), quote(secret, safe=""), quote_plus(secret))}
    for encode in (base64.b64encode, base64.urlsafe_b64encode):
        for offset in range(3):
            text = encode(b"\0" * offset + raw)
            variants.add(text[-(-offset * 8 // 6) : (offset + len(raw)) * 8 // 6])
    return frozenset(variants)


@dataclass
class LeakDetector:
    """A command runner that captures everything that could contain a secret.

    Attributes:
        temp_directory: read while commands run, because its files are deleted afterwards.
        captured: the captured content, by location.
    """

    site: Site
    temp_directory: Path
    captured: dict[str, bytes] = field(default_factory=dict)
    programs: set[str] = field(default_factory=set)
    """The names of all programs that were seen running."""

    def run(self, *words: str, expect: int = 0) -> CommandResult:
        """Run a drkit command while monitoring its processes and temporary files."""
        child = self.site.start("--debug", *words)
        done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            monitor = pool.submit(self._monitor, child.pid, done)
            try:
                result = finish(child, _SECONDS)
            finally:
                done.set()
            monitor.result()

        label = f"{len(self.captured)}: drkit {' '.join(words)}"
        self.captured |= {f"{label}: stdout": result.out.encode(), f"{label}: stderr": result.err.encode()}
        assert result.status == expect, f"{label}: {result.status}\n{result.out}\n{result.err}"
        return result

    def _monitor(self, pid: int, done: threading.Event) -> None:
        while not done.is_set():
            cpu_before = time.thread_time()
            for process_id in [pid, *descendants(pid)]:
                self._capture_process(process_id)
            with suppress(OSError):  # a file may be deleted between listing and reading
                self._capture_temp_files()

            pause_after_polling(cpu_before, _POLL_SECONDS)

    def _capture_temp_files(self) -> None:
        for entry in self.temp_directory.iterdir():
            files = entry.iterdir() if entry.is_dir() else [entry]
            for file in files:
                if file.is_file():
                    with file.open("rb") as opened:
                        self._add(f"{file}, for a while", opened.read(_TEMP_FILE_BYTES))

    def _capture_process(self, pid: int) -> None:
        line = command_line(pid)
        variables = environment(pid)
        if not line or line != command_line(pid):
            return  # the process exited or called exec
        self.programs.update(Path(argument).name for argument in line[:6])
        self._add(f"arguments of {pid}", " ".join(line).encode())
        if not _is_drkit(line):  # the user passes secrets to drkit itself in the environment
            self._add(f"variables of {pid} ({line[0]})", variables.encode())

    def _add(self, location: str, content: bytes) -> None:
        if content and content not in self.captured.get(location, b""):
            self.captured[location] = self.captured.get(location, b"") + b"\n" + content

    def capture_files(self, root: Path, exclude: Iterable[Path]) -> None:
        """Capture every file below ``root``, except those in ``exclude``."""
        excluded = set(exclude)
        for file in root.rglob("*"):
            if file.is_file() and not file.is_symlink() and file not in excluded:
                self.captured[str(file)] = file.read_bytes()

    def find_leaks(self, secrets: Mapping[str, str]) -> list[str]:
        """Return the name, location and context of every captured secret."""
        patterns = {name: encoded_forms(secret) for name, secret in secrets.items()}
        return sorted(
            f"{name}: {location}: …{content[max(0, at - 80) : at + 120]!r}…"
            for location, content in self.captured.items()
            for name, variants in patterns.items()
            for form in variants
            if (at := content.find(form)) >= 0
        )


def _is_drkit(line: list[str]) -> bool:
    return DRKIT in line or ("-m", "drkit") in pairwise(line)
