"""What a machine's disks have, whether it runs, is fenced or is off."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.histories.judge.contents import DatabasePrograms, Values, read_files
from tests.histories.judge.state import application_in

FORMAT_PREFIX = "format-"
"""An image that migrates a volume leaves a file with this prefix and its tag. An older image cannot use that volume."""
DAILY_JOB = "invoices"


class Disks(NamedTuple):
    root: Path
    data: Path
    """Mounted at ``/mnt``."""


class Start(NamedTuple):
    """One start of an application's container."""

    application: str
    image: str
    image_version: int
    data_version: int


def read_values(disks: Disks, programs: DatabasePrograms) -> Values:
    directories = (disks.data, disks.root / "var/lib/rancher/k3s/storage")
    files = [values for directory in directories for _file, values in read_files(directory, programs.read_server)]

    return frozenset().union(*files)


def read_starts(disks: Disks) -> Iterator[Start]:
    log = disks.root / "var/log/container-starts.jsonl"

    for start in map(json.loads, log.read_text().splitlines() if log.exists() else ()):
        formats = [_version(name) for name in start["files"] if name.startswith(FORMAT_PREFIX)]
        yield Start(start["namespace"], start["image"], _version(start["image"]), max(formats, default=0))


def count_job_runs(machines: Iterable[Disks]) -> Counter[str]:
    """Return for each application how many pods of its daily job have started."""
    pods = [file for disks in machines for file in disks.root.glob(f"var/log/started-pods/*_{DAILY_JOB}-*")]
    return Counter(application_in(file.name) for file in pods)


def _version(name: str) -> int:
    """Return the number at the end of a tag. A later tag has a higher one."""
    return int(re.findall(r"\d+", name)[-1])
