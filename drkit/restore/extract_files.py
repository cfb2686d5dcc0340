"""``drkit extract``: writing backups to this machine as ordinary files."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from drkit.common import state
from drkit.common.errors import NoSuchPoint, TargetNotEmpty, UsageError, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import printable_name
from drkit.common.values import Value
from drkit.restore.engine.prepare import prepare, recovering
from drkit.restore.engine.resolve_request import require_items
from drkit.restore.engine.way import EXTRACTION
from drkit.sources.interfaces.extraction import ExtractCall, archive_file_name, private_directory
from drkit.sources.kinds import kind_of
from drkit.steps.request import RestoreRequest
from drkit.vault.base import Vault
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from drkit.vault.site import Site

_ENTIRE_VOLUME = "."


class ExtractedFiles(Value):
    """The result of ``drkit extract``: one file or directory for each source, or for each requested path."""

    files: tuple[Path, ...]
    warnings: tuple[str, ...]


def extract(site: Site, request: RestoreRequest, directory: Path, reporter: Reporter) -> ExtractedFiles:
    """Write the selected sources into a directory, for inspection or a manual restore."""
    preparation = prepare(site, request, EXTRACTION, reporter)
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
            write = partial(extract_sources, archives=archives, vaults=backups.vaults, reporter=reporter, warn=warn)
            if request.paths and request.paths != (_ENTIRE_VOLUME,):
                files = _extract_paths(directory, request.paths, partial(write, paths=request.paths))
            else:
                files = write(directory, only=request.only)
        except NoSuchPoint:
            require_items(backups, request)  # its hint names the newest point that has the path
            raise

    return ExtractedFiles(files=tuple(files), warnings=tuple(warnings))


def _extract_paths(directory: Path, paths: Sequence[str], write: Callable[[Path], list[Path]]) -> list[Path]:
    """Put each path of a volume into ``directory`` under its own name, as ``cp`` does: ``uploads/a.png`` as ``a.png``.

    Args:
        write: extracts the paths below a directory, and returns the root of their tree.
    """
    outputs = [directory / Path(path).name for path in paths]
    if len(set(outputs)) < len(outputs):
        raise UsageError("two of these files have the same name", "extract each to its own directory, with --output")

    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _lock_directory(directory), private_directory(directory / ".drkit-extract.partial") as scratch:
        _require_absent(outputs)

        (root,) = write(scratch)
        for path, output in zip(paths, outputs, strict=True):
            _move_out(root, path, output)
        state.sync_directory(directory)

    return outputs


def _move_out(root: Path, path: str, output: Path) -> None:
    """Move a file out of an extracted tree, and close it to other users. The tree is from an untrusted volume."""
    file = root
    for name in Path(path).parts:
        if file.is_symlink():
            raise VerificationFailed(f"{path} is behind a symbolic link", "name the file that the link points to")

        file.chmod(0o700)
        children = {printable_name(child.name): child for child in file.iterdir()}
        if name not in children:  # a warning has given the reason
            raise VerificationFailed(f"{path} could not be extracted", "try another backup, with --at or --from-vault")

        file = children[name]

    if not file.is_symlink():
        is_executable = file.is_dir() or bool(file.stat().st_mode & stat.S_IXUSR)
        file.chmod(0o700 if is_executable else 0o600)

    file.rename(output)


def _require_absent(outputs: Iterable[Path]) -> None:
    if existing := ", ".join(str(path) for path in outputs if os.path.lexists(path)):
        raise TargetNotEmpty(
            f"{existing} already exists; nothing was written", "choose an empty directory: --output DIR"
        )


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
        only: the selectors. One such as ``manifests/shop`` limits its source to these items.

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
        _require_absent(outputs.values())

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
