"""Benchmark of volumes: drkit beside plain Borg and restic, in bytes and in the CPU time of all processes."""

from __future__ import annotations

import hashlib
import operator
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from bench.backup_tools import run
from bench.counting_proxy import READ, SENT
from bench.figures import BYTES_PER_MEGABYTE, MEGABYTES, SECONDS, TIMES, Figure, Results
from bench.meter import Measurement, Program
from bench.testbed import Testbed
from bench.volume_site import STORED, VolumeSite, open_volume_site
from bench.volume_tools import Borg, Drkit, Restic, VolumeTool, find_restic
from drkit.common.errors import DrkitError

FIRST = "first backup"
UNCHANGED = "nothing changed"
CHANGED = "0.1 % changed"
LISTING = "listing"
ONE_FILE = "one file"
RESTORE = "whole restore"
_CASES = (FIRST, UNCHANGED, CHANGED, LISTING, ONE_FILE, RESTORE)
_TOOLS = (Drkit, Borg, Restic)
_TINY = "tiny"
"""The tiny volume shows each tool's fixed start."""
_FILES = "files"
_PHOTOS = "photos"
_THREE_NODES = "three nodes"
_FILE_BYTES = 2_000
_PHOTO_BYTES = 2_000_000
_FILES_PER_DIRECTORY = 100
_NODE_BYTES_PER_SECOND = 4_000_000
_SETTLE_SECONDS = 2.1
"""drkit does not trust the times of a file that has changed within two seconds of a backup."""
_CPU_TARGETS = {UNCHANGED: 0.5, CHANGED: 1.2, FIRST: 1.1, RESTORE: 1.1}
"""The highest ratio of drkit's CPU time to its peer's, by case."""
_BYTE_TARGETS = ((CHANGED, SENT), (CHANGED, STORED), (LISTING, READ), (ONE_FILE, READ))
"""The cases and quantities in which drkit's bytes are compared with Borg's."""


@dataclass(frozen=True)
class Volume:
    """A directory of generated files. Small files are text that compresses to half; photos do not compress."""

    path: Path
    files: int
    file_bytes: int

    def file(self, number: int) -> str:
        """Return a file's path relative to the volume."""
        return f"album{number // _FILES_PER_DIRECTORY:04}/file{number:06}"

    def write(self, numbers: Sequence[int]) -> None:
        """Give these files new content."""
        for number in numbers:
            file = self.path / self.file(number)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(self._random_content())

    def change_some_files(self) -> None:
        """Give 0.1 % of the files new content."""
        self.write(random.sample(range(self.files), max(1, self.files // 1000)))

    def _random_content(self) -> bytes:
        is_photo = self.file_bytes == _PHOTO_BYTES
        if is_photo:
            return os.urandom(self.file_bytes)
        return os.urandom(self.file_bytes // 2).hex().encode()

    def digest(self) -> bytes:
        hasher = hashlib.sha256()
        for number in range(self.files):
            hasher.update((self.path / self.file(number)).read_bytes())
        return hasher.digest()


def measure(testbed: Testbed, results: Results, rounds: int, files: int, photos: int) -> None:
    """Measure each tool on each volume. Each round starts with empty repositories, and with another tool."""
    _program, version, *_ = run([find_restic(), "version"], testbed.environment("manual")).split()
    results.versions[Restic.name] = version

    with open_volume_site(testbed) as site:
        volumes = [
            Volume(site.directory / _TINY, 10, _FILE_BYTES),
            Volume(site.directory / _FILES, files, _FILE_BYTES),
            Volume(site.directory / _PHOTOS, photos, _PHOTO_BYTES),
        ]
        photos_per_node = max(1, photos // 20)
        on_nodes = [Volume(site.directory / f"node{number}", photos_per_node, _PHOTO_BYTES) for number in range(3)]
        for volume in (*volumes, *on_nodes):
            volume.write(range(volume.files))

        for number in range(rounds):
            print(f"volumes, round {number + 1} of {rounds}", flush=True)
            first = number % len(_TOOLS)
            order = (*_TOOLS[first:], *_TOOLS[:first])
            for volume in volumes:
                tools = [tool(site, volume.path) for tool in order]
                site.place_volumes([volume.path])
                _measure_backups(results, volume, tools)
                _measure_restores(results, volume, tools)

            _measure_three_nodes(site, results, [volume.path for volume in on_nodes])


def _record(results: Results, case: str, tool: VolumeTool, *programs: Program) -> Measurement:
    measured, moved = tool.site.measure(programs)
    results.add(case, tool.name, measured, **moved)
    return measured


def _record_backup(results: Results, case: str, tool: VolumeTool, *preparations: Program) -> None:
    """Measure a backup together with the commands that precede it, and check it."""
    measured = _record(results, case, tool, *preparations, tool.back_up())
    tool.check_backup(measured)


def _measure_backups(results: Results, volume: Volume, tools: Sequence[VolumeTool]) -> None:
    time.sleep(_SETTLE_SECONDS)
    for tool in tools:
        _record_backup(results, f"{volume.path.name}, {FIRST}", tool, *tool.create())

    for tool in tools:
        _record_backup(results, f"{volume.path.name}, {UNCHANGED}", tool)

    volume.change_some_files()
    for tool in tools:
        _record_backup(results, f"{volume.path.name}, {CHANGED}", tool)


def _measure_restores(results: Results, volume: Volume, tools: Sequence[VolumeTool]) -> None:
    name = volume.path.name
    file = volume.file(volume.files // 2)
    digest = volume.digest()
    content = (volume.path / file).read_bytes()
    into = volume.path.with_name("extracted")

    for tool in tools:
        listing = _record(results, f"{name}, {LISTING}", tool, tool.list_files())
        listed = listing.output.count("/file")

        into.mkdir()
        _record(results, f"{name}, {ONE_FILE}", tool, tool.extract(file, into))
        extracted = [path.read_bytes() for path in into.rglob("*") if path.is_file()]
        shutil.rmtree(into)

        shutil.rmtree(volume.path)
        volume.path.mkdir()
        _record(results, f"{name}, {RESTORE}", tool, tool.restore())

        if listed < volume.files or extracted != [content] or volume.digest() != digest:
            raise DrkitError(f"{tool.name}: the listed or restored files differ from the volume {name}")
        tool.remove()


def _measure_three_nodes(site: VolumeSite, results: Results, volumes: Sequence[Path]) -> None:
    """Compare one backup by drkit with Borg on one node after the other. Each node has one connection."""
    site.place_volumes(volumes)
    drkit = Drkit(site, volumes[0])
    borgs = [Borg(site, volume) for volume in volumes]

    site.to_box.rate = _NODE_BYTES_PER_SECOND
    _record_backup(results, _THREE_NODES, drkit)

    in_turn: list[Program] = []
    for borg in borgs:
        in_turn += [*borg.create(), borg.back_up()]
    _record(results, _THREE_NODES, borgs[0], *in_turn)

    site.to_box.rate = None
    for tool in (drkit, *borgs):
        tool.remove()


def figures(results: Results) -> Sequence[Figure]:
    """Return the ratios that have targets, and then each tool's own figures."""
    summary: list[Figure] = []

    for volume in (_FILES, _PHOTOS):
        summary += _cpu_ratios(results, volume)
        summary += _byte_ratios(results, volume)

    title = "volumes on three nodes: time of drkit / Borg on one after the other"
    summary += results.ratio(_THREE_NODES, Drkit.name, Borg.name, title=title, target=0.5)

    for volume in (_TINY, _FILES, _PHOTOS):
        summary += _own_figures(results, volume)

    return [figure for figure in summary if figure.values]


def _cpu_seconds(results: Results, volume: str, case: str, tool: type[VolumeTool]) -> list[float]:
    """Return the CPU time of all processes in each round."""
    records = results.records(f"{volume}, {case}", tool.name)
    return [sum(record["cpu_seconds"].values()) for record in records]


def _megabytes(results: Results, volume: str, case: str, tool: type[VolumeTool], quantity: str) -> list[float]:
    """Return how much was moved in each round. ``quantity`` is a key such as ``SENT``."""
    records = results.records(f"{volume}, {case}", tool.name)
    return [record[quantity] / BYTES_PER_MEGABYTE for record in records]


def _own_figures(results: Results, volume: str) -> Iterator[Figure]:
    for case in _CASES:
        for tool in _TOOLS:
            seconds = _cpu_seconds(results, volume, case, tool)
            yield Figure(f"{volume}, {case}: CPU, {tool.name}", SECONDS, seconds)

    for case, quantity in _BYTE_TARGETS:
        for tool in _TOOLS:
            megabytes = _megabytes(results, volume, case, tool, quantity)
            yield Figure(f"{volume}, {case}: {quantity}, {tool.name}", MEGABYTES, megabytes)


def _cpu_ratios(results: Results, volume: str) -> Iterator[Figure]:
    for case, target in _CPU_TARGETS.items():
        ours = _cpu_seconds(results, volume, case, Drkit)
        theirs = _cpu_seconds(results, volume, case, Borg)
        peer = "Borg"
        if case == UNCHANGED:
            theirs = _by_round(min, theirs, _cpu_seconds(results, volume, case, Restic))
            peer = "the best peer"

        # Borg's own start stays in both figures.
        our_start = _cpu_seconds(results, _TINY, case, Drkit)
        borgs_start = _cpu_seconds(results, _TINY, case, Borg)
        extra_start = _by_round(operator.sub, our_start, borgs_start)
        ours_after_start = _by_round(operator.sub, ours, extra_start)

        title = f"{volume}, {case}: CPU, drkit / {peer}"
        total = _ratio(title, ours, theirs)
        after_start = _ratio(f"{title}, after the fixed start", ours_after_start, theirs)
        if case == CHANGED:
            yield total
            yield replace(after_start, target=target)
        else:
            yield replace(total, target=target)
            yield after_start


def _byte_ratios(results: Results, volume: str) -> Iterator[Figure]:
    for case, quantity in _BYTE_TARGETS:
        ours = _megabytes(results, volume, case, Drkit, quantity)
        theirs = _megabytes(results, volume, case, Borg, quantity)
        yield _ratio(f"{volume}, {case}: {quantity}, drkit / Borg", ours, theirs, target=1.2)


def _ratio(title: str, ours: Sequence[float], theirs: Sequence[float], target: float | None = None) -> Figure:
    return Figure(title, TIMES, _by_round(operator.truediv, ours, theirs), target)


def _by_round(combine: Callable[..., float], *series: Sequence[float]) -> list[float]:
    """Combine the values that the series have for the same round. Rounds that one series is missing are dropped."""
    return [combine(*values) for values in zip(*series, strict=False)]
