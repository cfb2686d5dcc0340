"""Archive a node's k3s files reproducibly, and fingerprint them.

The node's own ``tar`` packs the files. drkit rewrites that stream without times, so that unchanged files give the same
bytes in every backup. The fingerprint is a *listing* of the archive, by path without the leading slash::

    {
        "etc/rancher/k3s": {"mode": "0755"},
        "etc/rancher/k3s/config.yaml": {"mode": "0600", "sha256": "9f86d081…"},
        "etc/rancher/k3s/current": {"link": "config.yaml"},
    }

A backup calls ``archive_command`` and ``repack``, a verification ``list_archive``, and a restore ``read_node_files``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from drkit.cluster.nodes.base import MAX_FILE_BYTES
from drkit.common.errors import VerificationFailed
from drkit.common.tar import EntryReader, EntryType, TarEntry, TarInput, TarWriter, read_tar

_CHUNK_BYTES = 256 * 1024

# Arguments: the host's patterns, the number of required paths, these paths, and then the patterns.
# POSIX sh has no arrays, so each loop takes arguments from the front of "$@" and appends its results to the end.
# With an empty IFS, an unquoted pattern is expanded, but not split at spaces.
# Afterwards, "$@" has the paths to archive, relative to /.
_SELECT_PATHS = r"""
export LC_ALL=C
of_host=$1
required_left=$2
shift 2
arguments_left=$#
while [ "$required_left" -gt 0 ]; do
    if ! [ -e "$1" ] && ! [ -L "$1" ]; then echo "server_files.extra: $1 not found" >&2; exit 1; fi
    if ! [ -r "$1" ]; then echo "server_files.extra: $1 cannot be read" >&2; exit 1; fi
    set -- "$@" "$1"
    if [ -L "$1" ]; then set -- "$@" "$(readlink -f "$1")"; fi
    shift
    required_left=$((required_left - 1))
    arguments_left=$((arguments_left - 1))
done
IFS=
while [ "$arguments_left" -gt 0 ]; do
    for file in $1; do if [ -e "$file" ] || [ -L "$file" ]; then set -- "$@" "$file"; fi; done
    shift
    arguments_left=$((arguments_left - 1))
done
if [ "$#" -eq 0 ]; then echo 'no k3s files found' >&2; exit 1; fi
IFS=' '
for file in $of_host; do if [ -f "$file" ] && [ ! -L "$file" ]; then set -- "$@" "$file"; fi; done
cd / || exit 1
for file; do set -- "$@" "./${file#/}"; shift; done
"""

# The archive goes to stdout through file descriptor 3, while $messages captures the stderr of find, sort and tar.
# The assignment needs its braces: without them, bash runs the command substitution before it opens that descriptor.
# Files that disappear or grow during the run are not errors: tar uses each file's initial size.
# tar exits with 1 or 2 for harmless and for real errors alike, so for these statuses its messages decide.
_PACK_PATHS = r"""if tar --version 2>/dev/null | grep -q GNU; then
    pack() {
        tar --create --file=- --format=gnu --no-recursion --numeric-owner --hard-dereference --ignore-failed-read \
            --null --verbatim-files-from --files-from=-
    }
else
    # busybox: fail if the names exceed one call, because two concatenated archives would be invalid
    pack() { xargs -0 -x -n 100000 -s 1000000 tar -c -f - --no-recursion; }
fi
{ messages=$( { find "$@" '(' -type f -o -type d -o -type l ')' -print0 | sort -zu | pack >&3; } 2>&1 ); } 3>&1
status=$?
# xargs exits with 123 if tar has exited with an error
if [ "$status" -eq 123 ]; then status=1; fi
errors=$(printf '%s\n' "$messages" | grep -v -e '^$' -e 'No such file or directory$' -e 'file changed as we read it$' \
    -e 'File removed before we read it$' -e 'Exiting with failure status' -e 'error exit delayed')
if [ "$errors" ] || [ "$status" -gt 2 ]; then printf '%s\n' "$errors" >&2; exit 1; fi
"""


_ATTRIBUTE_LABELS = {"sha256": "content", "link": "link target"}
_MAX_MANIFEST_BYTES = 64 * 1024 * 1024


def archive_command(patterns: Sequence[str], required: Sequence[str], of_host: Sequence[str] = ()) -> list[str]:
    """Return the command that writes a tar of a node's files to stdout.

    Args:
        patterns: absolute glob patterns, which need not match.
        required: absolute paths that must exist, such as those of ``server_files.extra``. Directories are included
            recursively, and a link with its target.
        of_host: further patterns, without spaces. Their files do not show that the machine has k3s.
    """
    arguments = [" ".join(of_host), str(len(required)), *required, *dict.fromkeys(patterns)]
    return ["sh", "-c", _SELECT_PATHS + _PACK_PATHS, "sh", *arguments]


def repack(
    source: TarInput, write: Callable[[bytes], object], config_files: Sequence[tuple[TarEntry, bytes]] = ()
) -> dict[str, Any]:
    """Rewrite an archive with only names, modes, owners and contents.

    Args:
        config_files: the configuration of k3s and the files that it refers to, which were read earlier by following
            links. Each is added unless the archive has it. ``read_node_files`` skips symbolic links, so a link on
            such a file's path is left out: for ``etc/certs/ca.crt``, a link at that path or at ``etc/certs``.

    Returns:
        The listing of the new archive.

    Raises:
        VerificationFailed: the archive is damaged or has an unsupported entry.
    """
    writer = TarWriter(write)
    listing = {}

    for entry, content in read_tar(source):
        is_replaced = entry.kind is EntryType.SYMLINK and _is_on_path_of_any(entry, config_files)
        if not is_replaced:
            listing[_json_safe(entry.name)] = _copy_entry(entry, content, writer)

    for entry, data in config_files:
        path = _json_safe(entry.name)
        if path not in listing:
            writer.add(entry, data)
            listing[path] = {"mode": f"{entry.mode:04o}", "sha256": hashlib.sha256(data).hexdigest()}

    writer.close()
    return listing


def list_archive(source: TarInput) -> dict[str, Any]:
    """Return the same listing as ``repack``, without writing an archive."""
    return repack(source, lambda _: None)


def _is_on_path_of_any(link: TarEntry, files: Sequence[tuple[TarEntry, bytes]]) -> bool:
    """Return whether a link has the path of one of the files, or of a directory above it."""
    return any(f"{file.name}/".startswith(f"{link.name}/") for file, _ in files)


def _copy_entry(entry: TarEntry, content: EntryReader, writer: TarWriter) -> dict[str, str]:
    """Write an entry, and return its attributes for the listing."""
    match entry.kind:
        case EntryType.FILE:
            digest = hashlib.sha256()
            writer.begin(entry, entry.size)
            while block := content.read(_CHUNK_BYTES):
                digest.update(block)
                writer.write(block)
            writer.end(entry.size)
            return {"mode": f"{entry.mode:04o}", "sha256": digest.hexdigest()}

        case EntryType.DIRECTORY:
            writer.add(entry)
            return {"mode": f"{entry.mode:04o}"}

        case EntryType.SYMLINK:
            writer.add(entry)
            return {"link": _json_safe(entry.target)}

        case EntryType.OTHER:
            raise VerificationFailed(f"{entry.name} is neither file, directory nor symbolic link")


def _json_safe(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8, which JSON cannot hold."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def diff_listings(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Describe the changes between two listings, without revealing file contents."""
    changes = []
    for path in sorted({*before, *after}):
        if path not in after:
            changes.append(f"{path} was removed")
        elif path not in before:
            changes.append(f"{path} is new")
        elif before[path] != after[path]:
            changes.append(f"{path} has changed ({_changed_attributes(before[path], after[path])})")

    return changes


def _changed_attributes(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    keys = sorted(key for key in {*before, *after} if before.get(key) != after.get(key))
    return ", ".join(_ATTRIBUTE_LABELS.get(key, key) for key in keys)


@dataclass(frozen=True)
class NodeFile:
    """A file's content, which may be secret, and its permission bits."""

    content: bytes = field(repr=False)
    mode: int = 0o600
    overwrite: bool = field(default=True, kw_only=True)
    """Whether to replace an existing file on the new machine."""


def read_node_files(archive: TarInput) -> dict[str, NodeFile]:
    """Read a ``server-files`` archive to its end and return the regular files by absolute path.

    Files over ``MAX_FILE_BYTES`` (4 MiB) are skipped, except for the manifests that k3s deploys.

    Raises:
        VerificationFailed: the archive is corrupt, or a manifest exceeds 64 MiB.
    """
    files = {}
    for entry, content in read_tar(archive):
        if entry.kind is not EntryType.FILE:
            continue

        is_manifest = "/server/manifests/" in entry.name
        if entry.size <= MAX_FILE_BYTES or is_manifest:
            files[f"/{entry.name}"] = NodeFile(content.read_all(_MAX_MANIFEST_BYTES), entry.mode)

    return files
