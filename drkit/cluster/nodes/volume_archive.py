"""Archive and extract a volume with the node's GNU tar, preserving holes, hard links and all metadata.

The archive is stored unchanged, because repacking would expand sparse files. It is reproducible: POSIX.1-2001 format,
sorted by name, without access times. drkit fingerprints the stream and never extracts it locally.
"""

from __future__ import annotations

import hashlib
import json
import tarfile
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from drkit.common.errors import VerificationFailed
from drkit.common.text_format import first_lines

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from io import BufferedReader
    from typing import IO

    from drkit.common.tar import TarInput


_CHUNK_BYTES = 256 * 1024
_ATTRIBUTES = ("SCHILY.xattr.", "SCHILY.acl.", "RHT.security.")
_MAX_DIFFERENCES = 20

# Files that disappear or grow during the run are not errors. Sockets and host-specific SELinux labels are skipped.
_TAR_OPTIONS = (
    "--format=posix --pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime --sort=name --numeric-owner"
    " --sparse --xattrs --xattrs-include=* --xattrs-exclude=security.selinux --acls --one-file-system"
    " --ignore-failed-read"
)
_PREAMBLE = r"""
export LC_ALL=C
set -f
if ! tar --version 2>/dev/null | grep -q GNU; then echo "a volume's files need GNU tar on its node" >&2; exit 1; fi
if [ -L "$1" ] || ! cd -- "$1"; then echo "$1 is not a readable directory" >&2; exit 1; fi
"""
_ARCHIVE_SCRIPT = (
    _PREAMBLE
    + rf"""
messages=$( {{ tar --create --file=- {_TAR_OPTIONS} . >&3; }} 2>&1 ) 3>&1
status=$?
errors=$(printf '%s\n' "$messages" | grep -v -e '^$' -e 'No such file or directory$' -e 'file changed as we read it$' \
    -e 'File removed before we read it$' -e 'File shrank by [0-9]* bytes*; padding with zeros$' -e 'socket ignored$' \
    -e 'Exiting with failure status' -e 'error exit delayed')
if [ "$errors" ] || [ "$status" -gt 2 ]; then printf '%s\n' "$errors" | head -c 4000 >&2; exit 1; fi
"""
)
_CHANGED_FILES_SCRIPT = r"""
export LC_ALL=C
cd -- "$1" && find . -xdev '(' -newermt "@$2" -o -newerct "@$2" ')' ! -type d -print0 | head -c 100000
"""
# Existing files are removed only if the marker file shows that an interrupted attempt wrote them.
_EXTRACT_SCRIPT = (
    _PREAMBLE
    + r"""
if [ -e "$2.begun" ]; then find . -xdev -mindepth 1 -delete || exit 1; fi
if [ "$(find . -mindepth 1 -print -quit)" ]; then echo "$1 is not empty; nothing was changed" >&2; exit 1; fi
: >"$2.begun" || exit 1
tar --extract --file="$2" --numeric-owner --same-owner --same-permissions --xattrs --xattrs-include='*' --acls \
    --delay-directory-restore && sync -f . && rm -f -- "$2" "$2.begun"
"""
)


def archive_command(path: str) -> list[str]:
    """Return the command that writes a tar of a directory to stdout, staying in one file system."""
    return ["sh", "-c", _ARCHIVE_SCRIPT, "sh", path]


def changed_files_command(path: str, since: str) -> list[str]:
    """Return the command that prints the NUL-terminated names of files changed after a Unix time."""
    return ["sh", "-c", _CHANGED_FILES_SCRIPT, "sh", path, since]


def extract_command(path: str, archive: str) -> list[str]:
    """Return the command that extracts an archive on the node into an empty directory, then deletes the archive.

    After an interruption, the command starts over. Any other files in the directory are an error.
    """
    return ["sh", "-c", _EXTRACT_SCRIPT, "sh", path, archive]


def marker_path(archive: str) -> str:
    """Return the path of the file that marks a running or interrupted extraction."""
    return f"{archive}.begun"


@dataclass(frozen=True)
class VolumeListing:
    """The fingerprint of a volume archive.

    Attributes:
        entries: by name, the SHA-256 of type, mode, owner, time, attributes and content.
        files: the number of regular files.
        size: their total bytes, including holes.
    """

    entries: Mapping[str, bytes]
    files: int
    size: int

    @property
    def digest(self) -> str:
        """The SHA-256 of all entries, independent of their order."""
        hasher = hashlib.sha256()
        for name, digest in sorted(self.entries.items()):
            hasher.update(hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest() + digest)
        return hasher.hexdigest()

    def details(self) -> dict[str, Any]:
        """Return the summary for the descriptor."""
        return {"files": self.files, "bytes": self.size, "entries": len(self.entries), "digest": self.digest}


def list_archive(source: TarInput) -> VolumeListing:
    """Read an entire archive and return its fingerprint.

    Raises:
        VerificationFailed: the archive is damaged, or has unsafe or duplicate entries.
    """
    entries: dict[str, bytes] = {}
    files = size = 0
    try:
        with tarfile.open(
            fileobj=cast("IO[bytes]", _FileAdapter(source)), mode="r|", encoding="utf-8", errors="surrogateescape"
        ) as archive:
            for member in _members(archive):
                name = _safe_name(member)
                if name in entries:
                    raise VerificationFailed(f"the archive contains {name!r} twice")
                content = archive.extractfile(member) if member.isreg() else None
                entries[name] = _entry_digest(member, cast("BufferedReader | None", content))
                files, size = files + member.isreg(), size + (member.size if member.isreg() else 0)
    except (tarfile.TarError, ValueError, OverflowError, EOFError) as error:
        raise VerificationFailed(f"not a tar archive, or a damaged one: {error}") from error
    while source.read(_CHUNK_BYTES):
        pass
    if "." not in entries:
        raise VerificationFailed("the archive has no root directory")
    return VolumeListing(entries, files, size)


class _FileAdapter:
    """Presents a source as a file for ``tarfile``."""

    def __init__(self, source: TarInput) -> None:
        self._source = source

    def read(self, size: int) -> bytes:
        return self._source.read(size)


def _members(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    while (member := archive.next()) is not None:
        yield member
        archive.members = []  # type: ignore[attr-defined]  # otherwise tarfile keeps every member in memory


def _safe_name(member: tarfile.TarInfo) -> str:
    """Return the member's relative name, and reject names that escape the volume."""
    if member.name == ".":
        return "."
    relative = member.name.removeprefix("./").removesuffix("/" if member.isdir() else "")
    if any(part in {"", ".", ".."} for part in relative.split("/")) or "\0" in relative:
        raise VerificationFailed(f"the archive has an entry with the name {member.name!r}, which is unsafe")
    return relative


def _entry_digest(member: tarfile.TarInfo, content: BufferedReader | None) -> bytes:
    metadata: dict[str, Any] = {
        "type": tarfile.REGTYPE.decode() if member.isreg() else member.type.decode("ascii", "replace"),
        "mode": member.mode,
        "owner": [member.uid, member.gid],
        "time": member.pax_headers.get("mtime", str(member.mtime)),
        "attributes": {key: value for key, value in member.pax_headers.items() if key.startswith(_ATTRIBUTES)},
    }
    if member.islnk() or member.issym():
        metadata["target"] = member.linkname
    if member.ischr() or member.isblk():
        metadata["device"] = [member.devmajor, member.devminor]
    if content is not None:
        metadata["content"], metadata["size"] = _content_digest(member, content), member.size
    text = json.dumps(metadata, sort_keys=True).encode("utf-8", "surrogateescape")
    return hashlib.sha256(text).digest()


def _content_digest(member: tarfile.TarInfo, content: BufferedReader) -> str:
    """Hash the non-zero blocks with their offsets, so that holes cost nothing and equal written zeros."""
    hasher = hashlib.sha256()
    hashed_to = 0
    dense_map = [(0, member.size)]
    for offset, size in cast("list[tuple[int, int]]", member.sparse) if member.issparse() else dense_map:
        for position in range(max(hashed_to, offset - offset % _CHUNK_BYTES), offset + size, _CHUNK_BYTES):
            # Bypass the buffer, which requires a seekable archive.
            content.raw.seek(position, 0)
            block = content.raw.read(_CHUNK_BYTES) or b""
            if block.strip(b"\0"):
                hasher.update(b"%d:" % position + block)
            hashed_to = position + _CHUNK_BYTES
    return hasher.hexdigest()


def diff_listings(before: VolumeListing, after: VolumeListing) -> list[str]:
    """Describe the first differences, sorted by name."""
    changes = []
    for name in sorted({*before.entries, *after.entries}):
        if before.entries.get(name) != after.entries.get(name):
            change = (
                "is missing" if name not in after.entries else "is new" if name not in before.entries else "differs"
            )
            changes.append(f"{printable_name(name)} {change}")
    return first_lines(changes, _MAX_DIFFERENCES)


def printable_name(name: str) -> str:
    """Escape a file name for JSON and terminals."""
    text = name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
