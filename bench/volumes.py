"""Benchmark of volumes: drkit beside plain Borg and restic, in bytes and in the CPU time of all processes."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.backup_tools import run
from bench.counting_proxy import READ, SENT
from bench.figures import MEGABYTES, SECONDS, TIMES, Figure, Results
from bench.meter import Measurement, Program
from bench.testbed import Testbed
from bench.volume_site import STORED, THROUGH_DRKIT, VolumeSite, open_volume_site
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
_FILES = "files"
_PHOTOS = "photos"
"""The tiny volume shows each tool's fixed start."""
_THREE_NODES = "three nodes"
_FILE_BYTES = 2_000
_PHOTO_BYTES = 2_000_000
_FILES_PER_DIRECTORY = 100
_NODE_BYTES_PER_SECOND = 4_000_000
_SETTLE_SECONDS = 2.1
"""drkit does not trust the times of a file that has changed within two seconds of a backup."""
_CPU = "CPU"
_BYTE_TARGETS = ((CHANGED, SENT), (CHANGED, STORED), (LISTING, READ), (ONE_FILE, READ))


@dataclass(frozen=True)
class Volume:
    """A directory of generated files. Small files are text that compresses to half; photos do not compress."""

    path: Path
    files: int
    size: int

    def file(self, number: int) -> str:
        return f"album{number // _FILES_PER_DIRECTORY:04}/file{number:06}"

    def write(self, numbers: Sequence[int]) -> None:
        """Give these files new content."""
        for number in numbers:
            file = self.path / self.file(number)
            file.parent.mkdir(parents=True, exist_ok=True)
            is_photo = self.size == _PHOTO_BYTES
            file.write_bytes(os.urandom(self.size) if is_photo else os.urandom(self.size // 2).hex().encode())

    def digest(self) -> bytes:
        hasher = hashlib.sha256()
        for number in range(self.files):
            hasher.update((self.path / self.file(number)).read_bytes())
        return hasher.digest()


def measure(testbed: Testbed, results: Results, rounds: int, files: int, photos: int) -> None:
    """Measure each tool on each volume. Each round starts with empty repositories, and with another tool."""
    results.versions[Restic.name] = run([find_restic(), "version"], testbed.environment("manual")).split()[1]
    with open_volume_site(testbed) as site:
        sizes = {_TINY: (10, _FILE_BYTES), _FILES: (files, _FILE_BYTES), _PHOTOS: (photos, _PHOTO_BYTES)}
        volumes = [Volume(site.directory / name, *size) for name, size in sizes.items()]
        on_nodes = [Volume(site.directory / f"node{number}", max(1, photos // 20), _PHOTO_BYTES) for number in range(3)]
        for volume in (*volumes, *on_nodes):
            volume.write(range(volume.files))
        for number in range(rounds):
            print(f"volumes, round {number + 1} of {rounds}", flush=True)
            first = number % len(_TOOLS)
            for volume in volumes:
                tools = [tool(site, volume.path) for tool in (*_TOOLS[first:], *_TOOLS[:first])]
                site.place_volumes([volume.path])
                _measure_backups(results, volume, tools)
                _measure_restores(results, volume, tools)
            _measure_three_nodes(site, results, [volume.path for volume in on_nodes])


def _record(results: Results, case: str, tool: VolumeTool, *programs: Program) -> Measurement:
    measured, moved = tool.site.measure(programs)
    results.add(case, tool.name, measured, **moved)
    return measured


def _measure_backups(results: Results, volume: Volume, tools: Sequence[VolumeTool]) -> None:
    time.sleep(_SETTLE_SECONDS)
    for case in (FIRST, UNCHANGED, CHANGED):
        if case == CHANGED:
            volume.write(random.sample(range(volume.files), max(1, volume.files // 1000)))
        for tool in tools:
            programs = (*(tool.create() if case == FIRST else ()), tool.back_up())
            tool.check_backup(_record(results, f"{volume.path.name}, {case}", tool, *programs))


def _measure_restores(results: Results, volume: Volume, tools: Sequence[VolumeTool]) -> None:
    name = volume.path.name
    file = volume.file(volume.files // 2)
    digest = volume.digest()
    content = (volume.path / file).read_bytes()
    into = volume.path.with_name("extracted")
    for tool in tools:
        listed = _record(results, f"{name}, {LISTING}", tool, tool.list_files()).output.count("/file")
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
    drkit.check_backup(_record(results, _THREE_NODES, drkit, drkit.back_up()))
    in_turn = [program for borg in borgs for program in (*borg.create(), borg.back_up())]
    _record(results, _THREE_NODES, borgs[0], *in_turn)
    site.to_box.rate = None
    for tool in (drkit, *borgs):
        tool.remove()


def figures(results: Results) -> Sequence[Figure]:
    """Return the ratios that have targets, and then each tool's own figures."""
    summary = [figure for volume in (_FILES, _PHOTOS) for figure in _ratios(results, volume)]
    title = "volumes on three nodes: time of drkit / Borg on one after the other"
    summary += results.ratio(_THREE_NODES, Drkit.name, Borg.name, title=title, target=0.5)
    for volume in (_TINY, _FILES, _PHOTOS):
        for case, quantity in (*((case, _CPU) for case in _CASES), *_BYTE_TARGETS):
            for tool in _TOOLS:
                values = _values(results, volume, case, tool, quantity)
                title = f"{volume}, {case}: {quantity}, {tool.name}"
                summary.append(Figure(title, SECONDS if quantity == _CPU else MEGABYTES, values))
    return [figure for figure in summary if figure.values]


def _values(results: Results, volume: str, case: str, tool: type[VolumeTool], quantity: str) -> list[float]:
    """Return the CPU seconds or the megabytes of each round."""
    records = (
        record for record in results.raw if (record["case"], record.get("tool")) == (f"{volume}, {case}", tool.name)
    )
    return [sum(record["cpu_seconds"].values()) if quantity == _CPU else record[quantity] / 1e6 for record in records]


def _ratios(results: Results, volume: str) -> Iterator[Figure]:
    def values(case: str, tool: type[VolumeTool], quantity: str = _CPU) -> list[float]:
        return _values(results, volume, case, tool, quantity)

    def ratio(title: str, ours: list[float], theirs: list[float], target: float | None) -> Figure:
        return Figure(f"{volume}, {title}", TIMES, _by_round(lambda a, b: a / b, ours, theirs), target)

    for case, target in {UNCHANGED: 0.5, CHANGED: 1.2, FIRST: 1.1, RESTORE: 1.1}.items():
        peer = "Borg"
        theirs = values(case, Borg)
        if case == UNCHANGED:
            peer = "the best peer"
            theirs = _by_round(min, theirs, values(case, Restic))
        # Borg's own start stays in both figures.
        starts = (_values(results, _TINY, case, tool, _CPU) for tool in (Drkit, Borg))
        after_start = _by_round(lambda total, ours, borgs: total - (ours - borgs), values(case, Drkit), *starts)
        title = f"{case}: CPU, drkit / {peer}"
        yield ratio(title, values(case, Drkit), theirs, None if case == CHANGED else target)
        yield ratio(f"{title}, after the fixed start", after_start, theirs, target if case == CHANGED else None)
    for case, quantity in _BYTE_TARGETS:
        title = f"{case}: {quantity}, drkit / Borg"
        yield ratio(title, values(case, Drkit, quantity), values(case, Borg, quantity), 1.2)
    through_drkit = _by_round(
        max, *(values(case, Drkit, THROUGH_DRKIT) for case in (FIRST, UNCHANGED, CHANGED, RESTORE))
    )
    yield Figure(f"{volume}: between drkit and the node, most of any backup or restore", MEGABYTES, through_drkit, 1)


def _by_round(combine: Callable[..., float], *series: Sequence[float]) -> list[float]:
    return [combine(*values) for values in zip(*series, strict=False)]
