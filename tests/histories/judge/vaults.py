"""Read the values in recovery points with plain Borg, as ``docs/design/formats.md`` describes it."""

from __future__ import annotations

import hashlib
import io
import json
import os
import subprocess
import tarfile
import tempfile
import zlib
from base64 import urlsafe_b64decode
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

import yaml

from tests.histories.judge.contents import KINDS, VALUE, DatabasePrograms, Object, Values, read_files, read_object
from tests.histories.judge.state import application_in

_SECONDS = 120


class Repository(NamedTuple):
    url: str
    passphrase: str


class Entry(NamedTuple):
    """One stored source of a point."""

    vault: Repository
    fields: Object

    @property
    def name(self) -> str:
        return str(self.fields["name"])


class Point(NamedTuple):
    id: str
    is_saved_by_undo: bool
    entries: list[Entry]


class Unreadable(Exception):
    """Borg has failed."""


@dataclass(kw_only=True)
class VaultReader:
    """Reads each archive only once."""

    borg: str
    scratch: Path
    programs: DatabasePrograms
    _values: dict[tuple[str, str], Values] = field(default_factory=dict)

    def points(self, config: Path) -> list[Point]:
        """Return the points in the vaults of a ``drkit.yaml``, oldest first. A vault that does not open has none."""
        points: dict[str, Point] = {}

        for name, vault in _read_vaults(config).items():
            for summary in self._summaries(vault):
                point = points.setdefault(summary["id"], Point(summary["id"], summary.get("before_undo", False), []))
                stored = [entry for entry in summary["sources"] if entry["vault"] == name and entry.get("archive")]
                point.entries.extend(Entry(vault, entry) for entry in stored)

        return sorted(points.values(), key=lambda point: point.id)

    def missing(self, application: str, wanted: Values, entries: Iterable[Entry]) -> Values:
        """Return the values of an application that none of the entries has."""
        relevant = [entry for entry in entries if application_in(entry.name) in {application, ""}]

        # The files of a database server come last, because only a server can read them.
        for entry in sorted(
            relevant, key=lambda entry: entry.name.startswith("volumes/") and entry.name.endswith("/db")
        ):
            if wanted:
                wanted -= self._read_once(entry)

        return wanted

    def _summaries(self, vault: Repository) -> Iterator[Object]:
        try:
            listing = self._borg(vault, "list", "--json", "--format={comment}", "--glob-archives=*.point", vault.url)
        except Unreadable:
            return

        for archive in json.loads(listing)["archives"]:
            _prefix, body, _signature = archive["comment"].split(".")
            yield json.loads(zlib.decompress(urlsafe_b64decode(body)))

    def _read_once(self, entry: Entry) -> Values:
        archive = entry.fields.get("linked") or entry.fields
        key = (archive["archive_id"], entry.name)

        if key not in self._values:
            try:
                self._values[key] = frozenset(self._read(entry))
            except Unreadable:
                return frozenset()

        return self._values[key]

    def _read(self, entry: Entry) -> Iterable[str]:
        match entry.fields["kind"]:
            case "volumes":
                return self._read_volume(entry)
            case "manifests":
                return _read_manifests(self._extract(entry))
            case "database":
                return VALUE.findall(self.programs.run("pg_restore", "--file=-", stdin=self._extract(entry)))
            case "command":
                return VALUE.findall(self._extract(entry).decode(errors="replace"))
            case _:
                return ()

    def _extract(self, entry: Entry) -> bytes:
        patterns = [f"pp:{path}"] if (path := entry.fields.get("path")) else []
        return self._borg(
            entry.vault, "extract", "--stdout", f"{entry.vault.url}::{entry.fields['archive']}", *patterns
        )

    def _read_volume(self, entry: Entry) -> Iterator[str]:
        linked = entry.fields["linked"]
        repository = _linked_repository(entry.vault, linked["repository"])

        with tempfile.TemporaryDirectory() as directory:
            self._borg(repository, "extract", f"{repository.url}::{linked['archive']}", cwd=directory)

            for _file, values in read_files(Path(directory), self.programs.read_server):
                yield from values

    def _borg(self, repository: Repository, *arguments: str, cwd: str = "/") -> bytes:
        environment = {
            "PATH": os.defpath,
            "BORG_PASSPHRASE": repository.passphrase,
            "BORG_BASE_DIR": str(self.scratch),
            "BORG_SELFTEST": "disabled",
        }

        # No command is running, but a killed one may have left its lock.
        argv = [self.borg, "--bypass-lock", *arguments]
        done = subprocess.run(
            argv, env=environment, cwd=cwd, input=b"", capture_output=True, timeout=_SECONDS, check=False
        )
        if done.returncode != 0:
            raise Unreadable(done.stderr.decode(errors="replace"))

        return done.stdout


def newest_entries(points: list[Point]) -> list[Entry]:
    """Return the newest backup of each source."""
    backups = [point for point in points if not point.is_saved_by_undo]
    by_name = {entry.name: entry for point in backups for entry in point.entries}

    return [*by_name.values()]


def _read_vaults(config: Path) -> dict[str, Repository]:
    vaults = {}
    for name, vault in yaml.safe_load(config.read_text())["vaults"].items():
        passphrase = (config.parent / vault["passphrase"]["file"]).read_text().rstrip("\n")
        vaults[name] = Repository(vault["url"], passphrase)

    return vaults


@cache
def _linked_repository(vault: Repository, name: str) -> Repository:
    passphrase = hashlib.pbkdf2_hmac("sha256", vault.passphrase.encode(), name.encode(), 100_000).hex()
    return Repository(f"{vault.url}-volumes/{name}", passphrase)


def _read_manifests(content: bytes) -> Iterator[str]:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for member in archive:
            file = archive.extractfile(member)
            if file is None or not member.name.startswith("raw/"):
                continue

            for item in map(json.loads, file):
                if item["kind"] in KINDS:
                    yield from read_object(item["kind"], item)
