"""``drkit restore --into``: extract archives to a local directory, for inspection or a manual restore."""

from __future__ import annotations

import functools
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import state
from drkit.errors import TargetNotEmpty
from drkit.manifests import write as manifests
from drkit.points import names
from drkit.points.copies import Copies
from drkit.restore.stream import feed, open_checked
from drkit.restore.unpack import unpack

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from drkit.observe.progress import Reporter, Task
    from drkit.points.descriptor import SourceEntry
    from drkit.vault.port import Vault


def write_out(
    directory: Path,
    sources: Sequence[SourceEntry],
    vaults: Mapping[str, Vault],
    reporter: Reporter,
    warn: Callable[[str], None] | None = None,
) -> list[Path]:
    """Extract each source atomically to its own file or directory, readable only by the owner.

    ``sources`` may list several copies of a source. The first readable one is extracted, and each fallback is reported
    to ``warn`` (default: the reporter).

    Raises:
        TargetNotEmpty: an output path exists, or another drkit process is writing to the directory.
        VerificationFailed: an archive does not match its checksum.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    copies = Copies(sources)
    paths = {name: directory / _called(source) for name, source in copies.items()}

    def write(name: str) -> None:
        source = copies[name]
        with reporter.task(name) as task:
            _TREES.get(source.kind, _as_file)(vaults[source.vault], source, paths[name], task)

    # Without the lock, a concurrent run would delete this run's partial files as leftovers.
    with state.exclusive(
        f"into-{names.slug(str(directory.resolve()))}",
        "drkit restore --into",
        0,
        lambda holder: TargetNotEmpty(f"{directory} is being written to by {holder}", "choose another directory"),
        lambda _: None,
    ):
        existing = [str(path) for path in paths.values() if os.path.lexists(path)]
        if existing:
            raise TargetNotEmpty(
                f"{', '.join(existing)} already exists; nothing was written", "choose an empty directory"
            )
        for name in copies:
            copies.with_fallback(functools.partial(write, name), warn or reporter.warn)
        state.sync_directory(directory)
    return list(paths.values())


def _called(source: SourceEntry) -> str:
    name = names.slug(source.name)
    return name if source.kind in _TREES else f"{name}-{source.file}"


def _as_file(vault: Vault, source: SourceEntry, place: Path, task: Task) -> None:
    partial = place.with_name(f".{place.name}.partial")
    try:
        handle = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(handle, "wb") as file:
            feed(vault, source, file.write, task)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(place)
    finally:
        partial.unlink(missing_ok=True)


def _manifests(vault: Vault, source: SourceEntry, place: Path, _: Task) -> None:
    with open_checked(vault, source) as reader:
        manifests.write_out(reader.read, source.details, place)


def _server_files(vault: Vault, source: SourceEntry, place: Path, _: Task) -> None:
    partial = place.with_name(f".{place.name}.partial")
    _remove(partial)  # left over from a killed run
    try:
        with open_checked(vault, source) as reader:
            unpack(reader, partial)
        partial.rename(place)
    finally:
        _remove(partial)


def _remove(directory: Path) -> None:
    """Remove a tree that may contain read-only directories."""
    for path, _, _ in os.walk(directory):
        Path(path).chmod(0o700)
    shutil.rmtree(directory, ignore_errors=True)


_TREES: dict[str, Callable[[Vault, SourceEntry, Path, Task], None]] = {
    "manifests": _manifests,
    "server-files": _server_files,
}
