"""Reading Debian's packages, and unpacking them into a directory from which their programs run on any Linux.

That directory is laid out like ``/usr``. Each compiled program is in ``lib/programs``, where no other program looks for
it. A script of its name in ``bin`` starts it with Debian's own loader and libraries. The script exports no variable,
so child processes are unaffected.
"""

from __future__ import annotations

import io
import re
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from drkit.cluster.node_runtime.debian_mirror import SUITE, download_packages

_PLACES = {
    r"usr/s?bin/([^/]+)": r"bin/\1",
    r"(?:usr/)?lib/\w+-linux-gnu/([^/]+)": r"lib/\1",
    r"usr/share/doc/([^/]+)/copyright": r"licenses/\1",
    r"usr/((?:lib|share)/[^/]+/.+)": r"\1",
}
_UNUSED = r"-linux-gnu/[^/]+/|^usr/share/(man|locale|lintian)/|^usr/share/doc/(?!.*/copyright$)"

_LAUNCHER = """\
#!/bin/sh
root=${{0%/*}}/..
exec "$root"/lib/ld-linux-* --inhibit-cache --library-path "$root/lib" --argv0 "$0" "$root"/lib/programs/{command} "$@"
"""

_ELF_MAGIC = b"\x7fELF"
_AR_MAGIC = b"!<arch>\n"
_AR_HEADER_BYTES = 60
_AR_SIZE_FIELD = slice(48, 58)


class PackedFile(NamedTuple):
    """A regular file or a symbolic link."""

    path: str
    content: bytes = b""
    link_target: str = ""

    @property
    def mode(self) -> int:
        """The permissions, with which every user can read the file."""
        is_program = self.path.startswith(("bin/", "lib/ld-linux-"))
        return 0o755 if is_program else 0o644


def unpack_programs(prefix: Path, packages: Sequence[str], architecture: str, suite: str = SUITE) -> None:
    """Download packages and their libraries into an empty directory. Raises as ``download_packages`` does."""
    links = [PackedFile("sbin", link_target="bin")]
    for package in download_packages(packages, architecture, suite, with_libraries=True):
        for file in select_files(package, _PLACES, _UNUSED):
            if file.link_target:
                links.append(file)
            elif file.path.startswith("bin/") and file.content.startswith(_ELF_MAGIC):
                name = Path(file.path).name
                write_file(prefix, file._replace(path=f"lib/programs/{name}"))
                write_file(prefix, launcher(name, command=name))
            else:
                write_file(prefix, file)

    for link in links:
        path = prefix / link.path
        leads_to_own_file = not link.link_target.startswith("/") and (path.parent / link.link_target).exists()
        if leads_to_own_file and not path.exists():
            path.symlink_to(link.link_target)


def launcher(name: str, command: str) -> PackedFile:
    """Return the script ``bin/NAME``. The command is a program in ``lib/programs``, and any fixed arguments."""
    return PackedFile(f"bin/{name}", _LAUNCHER.format(command=command).encode())


def write_file(prefix: Path, file: PackedFile) -> None:
    """Write a regular file below a directory."""
    path = prefix / file.path
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(file.content)
    path.chmod(file.mode)


def select_files(package: bytes, places: Mapping[str, str], unused: str) -> Iterator[PackedFile]:
    """Yield files of a ``.deb`` under their new paths.

    Args:
        places: regular expressions for entire paths, such as ``usr/bin/(.+)``, and their replacements.
        unused: a regular expression for a part of the paths that are left out all the same.
    """
    with tarfile.open(fileobj=io.BytesIO(_data_of(package))) as members:
        for member in members:
            name = member.name.removeprefix("./")
            path = _place_of(name, places)
            if path is None or member.isdir() or re.search(unused, name):
                continue

            if member.issym():
                yield PackedFile(path, link_target=member.linkname)
            elif content := members.extractfile(member):
                yield PackedFile(path, content.read())


def _data_of(package: bytes) -> bytes:
    """Return the compressed tar archive with a package's files; see deb(5) and ar(5)."""
    stream = io.BytesIO(package.removeprefix(_AR_MAGIC))
    while True:
        header = stream.read(_AR_HEADER_BYTES)
        size = int(header[_AR_SIZE_FIELD])
        if header.startswith(b"data.tar"):
            return stream.read(size)

        padding = size % 2
        stream.seek(size + padding, io.SEEK_CUR)


def _place_of(name: str, places: Mapping[str, str]) -> str | None:
    for pattern, place in places.items():
        if match := re.fullmatch(pattern, name):
            return match.expand(place)

    return None
