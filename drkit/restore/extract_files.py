"""``drkit extract``: writing backups to this machine as ordinary files."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from drkit.common import state
from drkit.common.errors import NoSuchPoint, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.restore.prepare import prepare, recovering
from drkit.restore.resolve_request import require_items
from drkit.sources.interfaces.extraction import ExtractCall, archive_file_name
from drkit.sources.kinds import kind_of
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.vault.base import Vault
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from drkit.vault.site import Site


class ExtractedFiles(Value):
    """The result of ``drkit extract``: one file or directory for each source."""

    files: tuple[Path, ...]
    warnings: tuple[str, ...]


def extract(site: Site, request: RestoreRequest, directory: Path, reporter: Reporter) -> ExtractedFiles:
    """Write the selected sources into a directory, for inspection or a manual restore."""
    preparation = prepare(site, request, Operation.EXTRACT, reporter)
    backups = preparation.backups
    request = preparation.request
    warnings: list[str] = []

    def warn(warning: str) -> None:
        warnings.append(warning)
        reporter.warn(warning)

    # A database that comes from the archived WAL is recovered here first, into files that last until the block ends.
    with recovering(preparation) as plan:
        archives = backups.archives(backups.planned(plan))
        for warning in dict.fromkeys((*plan.warnings, *backups.warnings)):
            warn(warning)

        try:
            files = extract_sources(
                directory, archives, backups.vaults, reporter, warn, paths=request.paths, only=request.only
            )
        except NoSuchPoint:
            require_items(backups, request)  # its hint names the newest point that has the path
            raise

    return ExtractedFiles(files=tuple(files), warnings=tuple(warnings))


def extract_sources(
    directory: Path,
    archives: SourceArchives,
    vaults: Mapping[str, Vault],
    reporter: Reporter,
    warn: Callable[[str], None] | None = None,
    *,
    paths: Sequence[str] = (),
    only: Sequence[str] = (),
) -> list[Path]:
    """Extract the first readable archive of each source, or only ``paths`` inside it, to its own file or directory.

    Args:
        only: the values of ``--only``. One such as ``manifests/shop`` limits its source to these items.

    Raises:
        TargetNotEmpty: an output path exists, or another drkit process is writing to the directory.
        VerificationFailed: an archive does not match its checksum.
    """
    warn = warn or reporter.warn
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    outputs = {name: directory / _output_name(source, paths) for name, source in archives.items()}

    def write(name: str) -> None:
        items = [] if name in only else [text for text in only if text.startswith(f"{name}/")]
        with reporter.task(name) as task:
            extraction = ExtractCall(
                source=archives[name],
                vaults=vaults,
                output=outputs[name],
                paths=paths,
                items=items,
                task=task,
                warn=warn,
                has_other_vault=archives.has_fallback(name),
            )
            kind_of(archives[name]).restorer.extract(extraction)

    with _lock_directory(directory):
        if existing := ", ".join(str(path) for path in outputs.values() if os.path.lexists(path)):
            raise TargetNotEmpty(f"{existing} already exists; nothing was written", "choose an empty directory")

        for name in archives:
            archives.with_fallback(partial(write, name), warn)
        state.sync_directory(directory)

    return list(outputs.values())


def _output_name(source: SourceEntry, paths: Sequence[str]) -> str:
    is_directory = paths or kind_of(source).restorer.unpacks
    return slug(source.name) if is_directory else archive_file_name(source)


def _lock_directory(directory: Path) -> AbstractContextManager[None]:
    """Lock the output. Without the lock, a concurrent run would delete this run's partial files as leftovers."""
    return state.exclusive_lock(
        f"into-{slug(str(directory.resolve()))}",
        "drkit extract",
        wait=0,
        make_error=lambda holder: TargetNotEmpty(
            f"{directory} is being written to by {holder}", "choose another directory"
        ),
    )
