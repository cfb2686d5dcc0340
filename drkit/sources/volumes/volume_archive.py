"""Archive and extract a volume with the node's GNU tar, preserving holes, hard links and all metadata.

The archive is stored unchanged, because repacking would expand sparse files. It is reproducible: POSIX.1-2001 format,
sorted by name, without access times.
"""

from __future__ import annotations

import hashlib
import json
import shlex
import stat
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import PurePosixPath
from typing import IO, Any, TypeVar, cast

from drkit.cluster.nodes.node import Node
from drkit.common.errors import VerificationFailed
from drkit.common.streams import PipeReader
from drkit.common.tar import TarInput
from drkit.common.text_format import first_lines, printable_name
from drkit.sources.volumes.details import VolumeDetails

_CHUNK_BYTES = 256 * 1024
_ATTRIBUTES = ("SCHILY.xattr.", "SCHILY.acl.", "RHT.security.")
_MAX_DIFFERENCES = 20
_STAGING = "./.drkit-restore"
_FILE_TYPES = {
    tarfile.DIRTYPE: stat.S_IFDIR,
    tarfile.SYMTYPE: stat.S_IFLNK,
    tarfile.CHRTYPE: stat.S_IFCHR,
    tarfile.BLKTYPE: stat.S_IFBLK,
    tarfile.FIFOTYPE: stat.S_IFIFO,
}
_SQLITE_HEADERS = (b"SQLite format 3\0", *map(bytes.fromhex, ("377f0682", "377f0683", "d9d505f920a163d7")))
"""The first bytes of a database, a write-ahead log and a rollback journal (sqlite.org/fileformat.html)."""
_Result = TypeVar("_Result")

# Files that disappear or grow during the run are not errors. Sockets and host-specific SELinux labels are skipped.
_TAR_OPTIONS = (
    "--format=posix --pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime --sort=name --numeric-owner"
    " --sparse --xattrs --xattrs-include=* --xattrs-exclude=security.selinux --acls --one-file-system"
    f" --ignore-failed-read --no-unquote --anchored --exclude=./lost+found --exclude={_STAGING}"
)
_PREAMBLE = r"""
export LC_ALL=C
set -f
if ! tar --version 2>/dev/null | grep -q GNU; then echo "a volume's files need GNU tar on its node" >&2; exit 1; fi
if [ -L "$1" ] || ! cd -- "$1"; then echo "$1 is not a readable directory" >&2; exit 1; fi
shift
"""
_ARCHIVE_SCRIPT = (
    _PREAMBLE
    + rf"""
messages=$( {{ tar --create --file=- {_TAR_OPTIONS} "$@" >&3; }} 2>&1 ) 3>&1
status=$?
errors=$(printf '%s\n' "$messages" | grep -v -e '^$' -e 'No such file or directory$' -e 'file changed as we read it$' \
    -e 'File removed before we read it$' -e 'File shrank by [0-9]* bytes*; padding with zeros$' -e 'socket ignored$' \
    -e 'Exiting with failure status' -e 'error exit delayed')
if [ "$errors" ] || [ "$status" -gt 2 ]; then printf '%s\n' "$errors" | head -c 4000 >&2; exit 1; fi
"""
)
# A directory that was moved has a new ctime. One that only got or lost an entry also has a new mtime.
_CHANGED_FILES_SCRIPT = r"""
export LC_ALL=C
cd -- "$1" && find . -xdev -mindepth 1 -newerct "@$2" '(' ! -type d -o ! -newermt "@$2" ')' -print0 | head -c 100000
"""
_NESTED_MOUNTS_SCRIPT = r"""
export LC_ALL=C
cd -- "$1" && find . -xdev -type d -printf '%D %p\0' | sed -z "/^$(stat -c %d .) /d; s/^[0-9]* //" | head -c 100000
"""
# A new ext4 file system has lost+found.
_CONTENTS = "find . -xdev -mindepth 1 ! -path ./lost+found ! -path './lost+found/*'"
# tar stops at the end marker, and cat takes the padding after it.
_UNPACK = (
    "tar --extract --file=- --numeric-owner --same-owner --same-permissions --xattrs --xattrs-include='*' --acls"
    " --delay-directory-restore && cat >/dev/null && sync -f ."
)
# The lock keeps other runs out while a script still reverts. Files that it could not revert stay in saved.*.
_LOCK_STAGING = f"""set -e
files={_STAGING}/files
mkdir -p -m 700 {_STAGING}
exec 9<{_STAGING}
flock -w 5 9 || {{ echo "another restore is changing this volume: wait for it, then try again" >&2; exit 1; }}
"""
_STAGE_SCRIPT = f"{_LOCK_STAGING}rm -rf $files && mkdir -p -m 700 {_STAGING} $files && cd $files && {_UNPACK}"
_UNSTAGE_SCRIPT = f"{_LOCK_STAGING}rm -rf $files; rmdir --ignore-fail-on-non-empty {_STAGING}"
# A revert takes each file that has left the staging directory for a restored one.
_CHECK_STAGED = """for change; do
    name=$files/${change#?}
    case $change in +*) [ -e "$name" ] || [ -L "$name" ] || { echo "$name is missing" >&2; exit 255; } ;; esac
done"""
# A replaced file is saved as a hard link, which needs no room, and keeps the name in place until the rename.
_APPLY_CHANGES = """for change; do
    name=./${change#?} copy=$saved/${change%"${change#?}"}/${change#?}
    if [ -e "$name" ] || [ -L "$name" ]; then
        mkdir -p "${copy%/*}" || exit 255
        case $change in +*) ln -PT "$name" "$copy" 2>/dev/null ;; *) false ;; esac || mv -T "$name" "$copy" || exit 255
    fi
    case $change in +*) mv -fT "$files/$name" "$name" || exit 255 ;; esac
done"""
_REVERT_CHANGES = """exists() { [ -e "$1" ] || [ -L "$1" ]; }
for change; do
    name=./${change#?} copy=$saved/${change%"${change#?}"}/${change#?}
    if exists "$copy"; then
        [ "$(stat -c %i "$name" 2>/dev/null)" = "$(stat -c %i "$copy")" ] || mv -fT "$copy" "$name" || exit 255
    elif [ "$change" != "${change#+}" ] && ! exists "$files/$name" && exists "$name"; then
        mv -T "$name" "$files/$name" || exit 255
    fi
done"""
# The list of changes stays outside the volume, which may be full. The root of an empty volume gets its owner and mode.
_PUBLISH_SCRIPT = f"""{_LOCK_STAGING}
size=$1; shift
changes=$(mktemp)
trap 'rm -f "$changes"' EXIT
cat >"$changes"
[ "$(wc -c <"$changes")" -eq "$size" ]
for name; do rm -- "$files/$name"; done
if [ -z "$({_CONTENTS} ! -path '{_STAGING}*' -print -quit)" ]; then
    chown --reference=$files . && chmod --reference=$files . || exit 1
fi
export files saved="{_STAGING}/saved.${{changes##*.}}"
xargs -0 sh -c {shlex.quote(_CHECK_STAGED)} sh <"$changes"
revert() {{
    trap '' TERM PIPE HUP
    if tac -s '' "$changes" | xargs -0 sh -c {shlex.quote(_REVERT_CHANGES)} sh; then
        rm -rf "$saved" $files
        echo "the previous files are in place" >&2
    else
        echo "the revert failed too: the previous files are in $PWD/$saved" >&2
    fi
    exit 1
}}
trap revert TERM HUP
xargs -0 sh -c {shlex.quote(_APPLY_CHANGES)} sh <"$changes" && sync -f . || revert
trap '' TERM HUP
rm -rf {_STAGING}
"""
# A running pod could replace a directory with a symlink, and make root write anywhere on the node.
_NO_SYMLINKS_SCRIPT = r"""
[ ! -L "$1" ] && mount --bind -- "$1" "$1" && mount -o remount,bind,nodev,nosymfollow -- "$1" || exit 1
if ! findmnt --noheadings --output VFS-OPTIONS --mountpoint "$1" | tail -n 1 | grep -q nosymfollow; then
    echo "restoring into a volume in use needs Linux 5.10 and a mount command that knows nosymfollow" >&2; exit 1
fi
shift
exec "$@"
"""
# A cluster restore cannot suspend every pod either, but it has to work on nodes without nosymfollow.
_IF_SUPPORTED_SCRIPT = r"""
confine=$1 path=$2
shift 2
unshare --mount sh -c "$confine" sh "$path" true </dev/null 2>/dev/null || exec "$@"
exec unshare --mount sh -c "$confine" sh "$path" "$@"
"""


def archive_command(path: str) -> list[str]:
    """Return the command that writes a tar of a directory to stdout, staying in one file system."""
    return ["sh", "-c", _ARCHIVE_SCRIPT, "sh", path, "."]


def nested_mounts_command(path: str) -> list[str]:
    """Return the command that prints the directories whose content an archive leaves out, separated by NUL."""
    return ["sh", "-c", _NESTED_MOUNTS_SCRIPT, "sh", path]


def changed_files_command(path: str, since: str) -> list[str]:
    """Return the command that prints the NUL-terminated names of files changed after a Unix time."""
    return ["sh", "-c", _CHANGED_FILES_SCRIPT, "sh", path, since]


def first_entry_command(path: str) -> list[str]:
    """Return the command that prints nothing if a volume is empty."""
    return ["sh", "-c", f"{_PREAMBLE}{_CONTENTS} -print -quit", "sh", path]


def replace_command(path: str) -> list[str]:
    """Return the command that deletes everything in an unused volume, then extracts the archive on stdin."""
    confined = ["sh", "-c", _IF_SUPPORTED_SCRIPT, "sh", _NO_SYMLINKS_SCRIPT, path]
    return [*confined, "sh", "-c", f"{_PREAMBLE}{_CONTENTS} -delete && {_UNPACK}", "sh", path]


def subset_command(path: str, names: Sequence[str], single: Sequence[str]) -> list[str]:
    """Return the command that archives those of the names that exist, and their parent directories.

    Args:
        single: further names, without the contents of directories.
    """
    ancestors = sorted({parent for name in names for parent in parents(name)}.union(single))
    directories, trees = ([name if name == "." else f"./{name}" for name in group] for group in (ancestors, names))
    return _without_symlinks(path, _ARCHIVE_SCRIPT, "--no-recursion", *directories, "--recursion", *trees)


def stage_command(path: str) -> list[str]:
    """Return the command that extracts the archive on stdin into the volume's staging directory."""
    return _without_symlinks(path, _PREAMBLE + _STAGE_SCRIPT)


def staged_archive_command(path: str) -> list[str]:
    """Return the command that writes a tar of the staged files to stdout."""
    return _without_symlinks(path, _ARCHIVE_SCRIPT, f"--directory={_STAGING}/files", ".")


def publish_command(path: str, discard: Sequence[str], *, size: int) -> list[str]:
    """Return the command that deletes the staged files in ``discard``, then applies all changes or none.

    The changes are ``size`` bytes on stdin, NUL-terminated: ``+NAME`` moves a staged entry into place, and ``-NAME``
    removes a file.
    """
    return _without_symlinks(path, _PREAMBLE + _PUBLISH_SCRIPT, str(size), *discard)


def unstage_command(path: str) -> list[str]:
    """Return the command that removes the staged files."""
    return _without_symlinks(path, _PREAMBLE + _UNSTAGE_SCRIPT)


def _without_symlinks(path: str, script: str, *arguments: str) -> list[str]:
    confined = ["unshare", "--mount", "sh", "-c", _NO_SYMLINKS_SCRIPT, "sh", path]
    return [*confined, "sh", "-c", script, "sh", path, *arguments]


def parents(name: str) -> list[str]:
    """Return the directories above an entry, from the nearest to ``.``."""
    return [str(parent) for parent in PurePosixPath(name).parents]


def read_from_node(node: Node, command: Sequence[str], read: Callable[[TarInput], _Result]) -> _Result:
    """Pass a command's output to ``read``, and raise ``SourceFailed`` if the command fails."""
    with node.open(command) as output:
        reader = PipeReader(output.fileno())
        try:
            result = read(reader)
        except VerificationFailed:
            while reader.read(_CHUNK_BYTES):
                pass
            output.finish()  # raises the command's own error, which is more specific
            raise
        output.finish()
    return result


@dataclass(frozen=True, kw_only=True, slots=True)
class VolumeFile:
    """An entry of a volume archive, between the offsets ``start`` and ``end``.

    Attributes:
        mode: type and permissions, as in ``st_mode``.
        digest: see ``VolumeListing``.
        linked: for a hard link, the entry that has the content.
        is_sqlite: the file starts like an SQLite database or log.
    """

    name: str
    mode: int
    size: int
    modified: float
    digest: bytes
    start: int
    end: int
    linked: VolumeFile | None = None
    is_sqlite: bool = False

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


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
        return VolumeDetails(
            files=self.files, bytes=self.size, entries=len(self.entries), digest=self.digest
        ).document()


def list_archive(source: TarInput) -> VolumeListing:
    """Read an entire archive and return its fingerprint.

    Raises:
        VerificationFailed: the archive is damaged, or has unsafe or duplicate entries.
    """
    entries: dict[str, bytes] = {}
    files = size = 0
    for member, file in _read_entries(source):
        entries[file.name] = file.digest
        files, size = files + member.isreg(), size + (member.size if member.isreg() else 0)
    return VolumeListing(entries, files, size)


def index_archive(source: TarInput) -> dict[str, VolumeFile]:
    """Return the entries by name. A hard link has the attributes of its file. Raises as ``list_archive`` does."""
    files: dict[str, VolumeFile] = {}
    for member, file in _read_entries(source):
        files[file.name] = file
        if member.islnk() and (target := files.get(member.linkname.removeprefix("./"))):
            files[file.name] = replace(target, name=file.name, start=file.start, end=file.end, linked=target)
    return files


def _read_entries(source: TarInput) -> Iterator[tuple[tarfile.TarInfo, VolumeFile]]:
    names: set[str] = set()
    end = 0
    try:
        with tarfile.open(
            fileobj=cast("IO[bytes]", source), mode="r|", encoding="utf-8", errors="surrogateescape"
        ) as archive:
            for member in _members(archive):
                name = _safe_name(member)
                if name in names:
                    raise VerificationFailed(f"the archive contains {name!r} twice")
                names.add(name)
                content = archive.extractfile(member) if member.isreg() else None
                checksum, head = _read_content(member, cast("BufferedReader", content)) if content else ("", b"")
                mode = _FILE_TYPES.get(member.type, stat.S_IFREG) | stat.S_IMODE(member.mode)
                start, end = end, archive.offset
                file = VolumeFile(
                    name=name,
                    mode=mode,
                    size=member.size,
                    modified=member.mtime,
                    digest=_entry_digest(member, checksum),
                    start=start,
                    end=end,
                    is_sqlite=head.startswith(_SQLITE_HEADERS),
                )
                yield member, file
    except (tarfile.TarError, ValueError, OverflowError, EOFError) as error:
        raise VerificationFailed(f"not a tar archive, or a damaged one: {error}") from error
    while source.read(_CHUNK_BYTES):
        pass
    if "." not in names:
        raise VerificationFailed("the archive has no root directory")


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


def _entry_digest(member: tarfile.TarInfo, checksum: str) -> bytes:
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
    if checksum:
        metadata["content"], metadata["size"] = checksum, member.size
    text = json.dumps(metadata, sort_keys=True).encode("utf-8", "surrogateescape")
    return hashlib.sha256(text).digest()


def _read_content(member: tarfile.TarInfo, content: BufferedReader) -> tuple[str, bytes]:
    """Return a checksum and the first block.

    Only non-zero blocks are hashed, with their offsets, so that holes cost nothing and equal written zeros.
    """
    hasher = hashlib.sha256()
    hashed_to, head = 0, b""
    dense_map = [(0, member.size)]
    for offset, size in cast("list[tuple[int, int]]", member.sparse) if member.issparse() else dense_map:
        for position in range(max(hashed_to, offset - offset % _CHUNK_BYTES), offset + size, _CHUNK_BYTES):
            # Bypass the buffer, which requires a seekable archive.
            content.raw.seek(position, 0)
            block = content.raw.read(_CHUNK_BYTES) or b""
            if block.strip(b"\0"):
                hasher.update(b"%d:" % position + block)
            if position == 0:
                head = block
            hashed_to = position + _CHUNK_BYTES
    return hasher.hexdigest(), head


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
