"""``drkit restore --into``: extract archives to a local directory, for inspection or a manual restore."""

from __future__ import annotations

import errno
import functools
import os
import posixpath
import shutil
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import state, tar
from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.common.progress import Reporter, Task
from drkit.common.tar import EntryReader, EntryType, TarEntry, TarInput
from drkit.sources.objects import partial_manifests, read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.volumes.volume_files import ArchiveSubset, list_volume_files
from drkit.vault.points import archive_names
from drkit.vault.points.archive_reader import open_checked, stream_archive
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.point import SourceCopies
from drkit.vault.vault import Vault

_BLOCK_BYTES = 256 * 1024
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW_FILE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_OWNER_BITS = 0o700
_UNPACK_VOLUME_SCRIPT = """set -e; umask 077; cd "$1"; shift
tar --extract --file=- --no-same-owner --no-same-permissions
chmod -R u+rwX,go= .
for name; do rm -- "./$name"; done
sync -f ."""


def extract_sources(
    directory: Path,
    sources: Sequence[SourceEntry],
    vaults: Mapping[str, Vault],
    reporter: Reporter,
    warn: Callable[[str], None] | None = None,
    *,
    volume_paths: Sequence[str] = (),
) -> list[Path]:
    """Extract each source atomically to its own file or directory, readable only by the owner.

    ``sources`` may list several copies of a source. The first readable one is extracted, and each fallback is reported
    to ``warn`` (default: the reporter). With ``volume_paths``, these files of a volume are unpacked instead of its tar.

    Raises:
        TargetNotEmpty: an output path exists, or another drkit process is writing to the directory.
        VerificationFailed: an archive does not match its checksum.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    copies = SourceCopies(sources)
    paths = {name: directory / output_name(source) for name, source in copies.items()}
    extractors = dict(_DIRECTORY_EXTRACTORS)
    if volume_paths:
        extractors["volumes"] = functools.partial(_extract_volume_files, volume_paths)
        paths = {name: directory / archive_names.slug(name) for name in copies}

    def write(name: str) -> None:
        source = copies[name]
        with reporter.task(name) as task:
            if source.kind == "manifests":
                _extract_manifests(vaults, source, paths[name], warn or reporter.warn)
                return
            extractors.get(source.kind, _extract_file)(vaults[source.vault], source, paths[name], task)

    # Without the lock, a concurrent run would delete this run's partial files as leftovers.
    with state.exclusive_lock(
        f"into-{archive_names.slug(str(directory.resolve()))}",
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


def output_name(source: SourceEntry) -> str:
    """Return the name of the file or directory to which a source is extracted."""
    name = archive_names.slug(source.name)
    return name if source.kind in {"manifests", *_DIRECTORY_EXTRACTORS} else f"{name}-{source.file}"


def _extract_file(vault: Vault, source: SourceEntry, path: Path, task: Task) -> None:
    partial = path.with_name(f".{path.name}.partial")
    try:
        handle = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(handle, "wb") as file:
            stream_archive(vault, source, file.write, task)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _extract_manifests(
    vaults: Mapping[str, Vault], source: SourceEntry, path: Path, warn: Callable[[str], None]
) -> None:
    earlier = partial_manifests.earlier_files(vaults, source, warn)
    with open_checked(vaults[source.vault], source) as reader:
        read_export.extract_export(reader.read, ExportDetails.of(source), path, earlier)


@contextmanager
def _atomic_directory(path: Path) -> Iterator[Path]:
    """Yield an empty temporary directory, and rename it to ``path`` on success."""
    partial = path.with_name(f".{path.name}.partial")
    _remove_tree(partial)  # left over from a killed run
    partial.mkdir(mode=0o700)
    try:
        yield partial
        partial.rename(path)
    finally:
        _remove_tree(partial)


def _extract_server_files(vault: Vault, source: SourceEntry, path: Path, _: Task) -> None:
    with _atomic_directory(path) as partial, open_checked(vault, source) as reader:
        unpack_node_files(reader, partial)


def _extract_volume_files(names: Sequence[str], vault: Vault, source: SourceEntry, path: Path, _: Task) -> None:
    """Unpack files, directories and symlinks, without owners and set-id bits: a pod's files are untrusted."""
    files = list_volume_files(vault, source, names)
    types = {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK}
    subset = ArchiveSubset(
        vault, source, {name: file for name, file in files.items() if stat.S_IFMT(file.mode) in types}
    )
    with _atomic_directory(path) as partial:
        argv = ["sh", "-c", _UNPACK_VOLUME_SCRIPT, "sh", str(partial.absolute()), *subset.link_targets]
        LocalNode(str(path)).pipe(argv, subset.blocks(), size=subset.size)


def _remove_tree(directory: Path) -> None:
    """Remove a tree that may contain read-only directories."""
    for path, _, _ in os.walk(directory):
        Path(path).chmod(0o700)
    shutil.rmtree(directory, ignore_errors=True)


_DIRECTORY_EXTRACTORS: dict[str, Callable[[Vault, SourceEntry, Path, Task], None]] = {
    "server-files": _extract_server_files,
}


def unpack_node_files(source: TarInput, into: Path) -> list[Path]:
    """Unpack a node's files with ``into`` as their root, and return the written files.

    Each path component is opened without following symlinks, so nothing can be written outside ``into``, even through a
    link that is created concurrently. Symlinks are rewritten to stay inside. Only the owner's permission bits are
    preserved; ownership is not.

    Raises:
        TargetNotEmpty: ``into`` is not empty. Nothing was written.
        VerificationFailed: the archive is corrupt or malicious. Earlier entries stay on disk.
    """
    into.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(into.iterdir()):
        raise TargetNotEmpty(f"{into} is not empty; nothing was written", "choose an empty directory")
    written: list[Path] = []
    modes: dict[str, int] = {}
    root = os.open(into, _DIRECTORY_FLAGS)
    try:
        for entry, content in tar.read_tar(source):
            _write_entry(root, entry, content)
            if entry.kind is EntryType.DIRECTORY:
                modes[entry.name] = entry.mode
            else:
                written.append(into / entry.name)
        # Set directory modes last and innermost first, because a directory may be read-only.
        for name in sorted(modes, reverse=True):
            with ExitStack() as stack:
                os.fchmod(_open_directory(stack, root, name.split("/")), modes[name] & _OWNER_BITS | 0o500)
    except OSError as error:
        if error.errno in {errno.ELOOP, errno.ENOTDIR, errno.EEXIST, errno.EISDIR}:
            raise VerificationFailed(f"the archive has conflicting paths: {error.filename}") from error
        raise
    finally:
        os.close(root)
    state.sync_directory(into)
    return written


def _open_directory(stack: ExitStack, root: int, parts: list[str]) -> int:
    """Open a directory under ``root``, creating missing components."""
    current = root
    for part in parts:
        with suppress(FileExistsError):
            os.mkdir(part, mode=0o700, dir_fd=current)
        current = os.open(part, _DIRECTORY_FLAGS, dir_fd=current)
        stack.callback(os.close, current)
    return current


def _write_entry(root: int, entry: TarEntry, content: EntryReader) -> None:
    *parts, basename = entry.name.split("/")
    with ExitStack() as stack:
        match entry.kind:
            case EntryType.DIRECTORY:
                _open_directory(stack, root, [*parts, basename])
            case EntryType.FILE:
                handle = os.open(basename, _NEW_FILE_FLAGS, mode=0o600, dir_fd=_open_directory(stack, root, parts))
                with os.fdopen(handle, "wb") as file:
                    while block := content.read(_BLOCK_BYTES):
                        file.write(block)
                    file.flush()
                    os.fchmod(file.fileno(), entry.mode & _OWNER_BITS)
                    os.fsync(file.fileno())
            case EntryType.SYMLINK:
                os.symlink(confine_link(entry.name, entry.target), basename, dir_fd=_open_directory(stack, root, parts))
            case EntryType.OTHER:
                raise VerificationFailed(f"archive entry {entry.name!r} is not a file, directory or symlink")


def confine_link(name: str, target: str) -> str:
    """Return a relative symlink target that resolves to the same file and cannot escape the root."""
    parent = posixpath.dirname(f"/{name}")
    resolved = posixpath.normpath(posixpath.join(parent, target))
    return posixpath.relpath("/" + resolved.lstrip("/"), parent)
