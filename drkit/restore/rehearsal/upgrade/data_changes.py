"""What an upgrade does to the data of a rehearsal cluster.

``drkit rehearse --k3s`` and ``--apply`` restore this cluster from a backup. They read its *sources*, such as databases
and volumes, before and after the upgrade, and compare their *fingerprints*: counts and digests of the content.
Of a volume, only the files and their bytes are counted.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from drkit.backup.shrinkage import detect_shrinkage
from drkit.common import stall_timer
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.sources.interfaces.linked_source import LinkedKind, LinkedSource
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_sources, kind_of
from drkit.vault.points.descriptor import OK, SourceEntry

DATA = "data"
"""The code of the findings about databases and volumes."""

DataState = Mapping[str, SourceEntry | str]
"""The fingerprints of each source, or why it cannot be read."""

_MAX_LISTED_CHANGES = 5
_BLOCK_BYTES = 1024 * 1024


def read_data(config: Config) -> DataState:
    """Read the databases and volumes as a backup would, and keep only their fingerprints."""
    state: dict[str, SourceEntry | str] = {}

    for source in discover_sources(start_discovery(config)):
        # Only the data of applications is in a namespace. This skips sources such as the k3s datastore.
        if not kind_of(source).is_namespaced(source.name):
            continue

        try:
            timer = stall_timer.StallTimer(config.stall_timeout)
            state[source.name] = timer.run(partial(read_fingerprints, source))
        except DrkitError as error:
            state[source.name] = error.message

    return state


def read_fingerprints(source: Source) -> SourceEntry:
    """Return what a backup would record of a source's content, or raise ``DrkitError``."""
    details = source.count_content() if isinstance(source, LinkedSource) else _read_to_end(source)

    # The vault is empty because nothing was stored.
    return SourceEntry(name=source.name, kind=source.kind, vault="", status=OK, details=details)


def _read_to_end(source: Source) -> dict[str, Any]:
    """Read a source and discard the data. Return the stream's details, which then have its fingerprints."""
    with source.open() as stream:
        while block := os.read(stream.fileno(), _BLOCK_BYTES):
            stall_timer.note_progress(len(block))

        stream.finish()
        return stream.details()


def compare_data(before: DataState, after: DataState, config: Config) -> Iterator[Finding]:
    """Yield a finding for each source that existed before the upgrade.

    Applications keep writing during a rehearsal, so a change is only a warning. It is an error if a source has shrunk
    or can no longer be read.
    """
    for name, old in before.items():
        new = after.get(name, "no longer found")
        severity, message = _compare_source(old, new, config)
        yield Finding(severity=severity, code=DATA, subject=name, message=message)


def _compare_source(old: SourceEntry | str, new: SourceEntry | str, config: Config) -> tuple[Severity, str]:
    if isinstance(old, str):
        return Severity.WARNING, f"not compared: {old}"
    if isinstance(new, str):
        return Severity.ERROR, new

    # detect_shrinkage takes earlier sizes by the id of their recovery point. These belong to none, so the id is empty.
    earlier_sizes = {"": kind_of(old).measure(old)}
    losses = list(detect_shrinkage(new, earlier_sizes, config.shrinkage.ignore, partial=()))
    if losses:
        return Severity.ERROR, f"shrank: {losses[0].description}"

    changed_items = [change.item for change in kind_of(new).diff(old, new)]
    if changed_items:
        return Severity.WARNING, f"changed: {join_truncated(changed_items, _MAX_LISTED_CHANGES)}"

    was_only_counted = isinstance(kind_of(new), LinkedKind)
    return Severity.OK, "as many files as before" if was_only_counted else "equal"
