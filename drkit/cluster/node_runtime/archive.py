"""The runtime as one ``.tar.gz`` file for each architecture, and where this machine keeps it.

The archive has ``bin/python``, the libraries in ``lib``, the licenses, and ``SHA256SUMS`` for all of these.
Its name is ``VERSION-ARCHITECTURE-SHA256.tar.gz``, so a damaged copy is noticed.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import NamedTuple

from drkit import __version__
from drkit.cluster.node_runtime.debian_mirror import SUITE, download_packages
from drkit.cluster.node_runtime.debian_packages import PackedFile, select_files

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Debian's name for each result of ``uname -m``."""
BUNDLED = Path(sys.prefix, "share/drkit/node-runtime")
"""The archives that were installed with drkit, as in its image."""

PYTHON = "python3.13"
PYTHON_AND_BORG = (
    f"{PYTHON}-minimal",
    f"lib{PYTHON}-minimal",
    f"lib{PYTHON}-stdlib",
    "borgbackup",
    "python3-msgpack",
    "python3-packaging",
)
_PACKAGES = (
    *PYTHON_AND_BORG,
    "libacl1",
    "libbz2-1.0",
    "libc6",
    "libexpat1",
    "libffi8",
    "libgcc-s1",
    "libgmp10",
    "libjansson4",
    "liblz4-1",
    "liblzma5",
    "libmnl0",
    "libnftables1",
    "libnftnl11",
    "libsqlite3-0",
    "libssl3t64",
    "libxtables12",
    "libxxhash0",
    "libzstd1",
    "zlib1g",
)

_PLACES = {
    rf"usr/bin/({PYTHON})": r"bin/\1",
    r"usr/lib/\w+-linux-gnu/([^/]+\.so[.\d]*)": r"lib/\1",
    rf"usr/lib/(?:{PYTHON}|python3/dist-packages)/(.+)": rf"lib/{PYTHON}/\1",
    r"usr/share/doc/([^/]+)/copyright": r"licenses/\1",
}
"""Which files of the packages are taken, and their paths in the runtime."""

_UNUSED = (
    r"/(test|pydoc_data|_pyrepl|curses|dbm|wsgiref|xmlrpc|zoneinfo|venv)/"
    r"|/(_curses|_dbm|_ssl|_uuid|_test|_ctypes_test|_xx|xx|_codecs_|_zoneinfo|readline)[^/]*\.so$"
    r"|/(libssl|libmvec|libexpatw|libnss_|libthread_db|libc_malloc_debug|libmemusage|libpcprofile)"
    r"|/sitecustomize\.py$|\.(c|h|pyx|html)$"
)
"""What drkit's programs do not need. Some of these modules would need further libraries."""

# The node's own loader, libraries and settings of OpenSSL may be of any version, so none of them is used.
_LAUNCHER = f"""\
#!/bin/sh
root=${{0%/bin/python}}
export OPENSSL_CONF=/dev/null
exec "$root"/lib/ld-linux-* --inhibit-cache --library-path "$root/lib" --argv0 "$0" "$root/bin/{PYTHON}" -I -S "$@"
"""

_RECIPE = repr((SUITE, _PACKAGES, _PLACES, _UNUSED, _LAUNCHER))
VERSION = f"{__version__}-{hashlib.sha256(_RECIPE.encode()).hexdigest()[:8]}"
"""Each release of drkit assembles the runtime again, and so brings Debian's latest fixes to the nodes."""

_MODIFIED = 1_700_000_000
"""The time of all files. GNU tar warns of the time 0."""


class Archive(NamedTuple):
    """An intact archive."""

    content: bytes
    sha256: str


def find_archive(directory: Path, architecture: str) -> Archive | None:
    """Return this version's archive from a directory, or None if it is missing or damaged."""
    for path in directory.glob(_file_name(architecture, "*")):
        content = path.read_bytes()
        sha256 = hashlib.sha256(content).hexdigest()
        if path.name == _file_name(architecture, sha256):
            return Archive(content, sha256)

    return None


def write_archive(directory: Path, architecture: str) -> Archive:
    """Assemble the archive, and store it in the place of the directory's older ones for that architecture.

    Raises:
        SourceFailed: see ``download_packages``.
    """
    files = [PackedFile("bin/python", _LAUNCHER.encode())]
    for package in download_packages(_PACKAGES, architecture):
        files.extend(select_files(package, _PLACES, _UNUSED))

    content = _pack([*files, _checksums(files)])
    archive = Archive(content, hashlib.sha256(content).hexdigest())

    directory.mkdir(parents=True, exist_ok=True)
    for outdated in directory.glob(f"*-{architecture}-*.tar.gz"):
        outdated.unlink(missing_ok=True)

    handle, temporary = tempfile.mkstemp(dir=directory)
    with os.fdopen(handle, "wb") as file:
        os.fchmod(handle, 0o644)
        file.write(content)
    Path(temporary).replace(directory / _file_name(architecture, archive.sha256))

    return archive


def _file_name(architecture: str, sha256: str) -> str:
    return f"{VERSION}-{architecture}-{sha256}.tar.gz"


def _checksums(files: list[PackedFile]) -> PackedFile:
    lines = [f"{hashlib.sha256(file.content).hexdigest()}  {file.path}\n" for file in files if not file.link_target]
    return PackedFile("SHA256SUMS", "".join(lines).encode())


def _pack(files: list[PackedFile]) -> bytes:
    """Return an archive that depends only on the files. Every user can read them."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for file in sorted(files):
            entry = tarfile.TarInfo(file.path)
            entry.type = tarfile.SYMTYPE if file.link_target else tarfile.REGTYPE
            entry.linkname = file.link_target
            entry.size = len(file.content)
            entry.mode = file.mode
            entry.mtime = _MODIFIED
            archive.addfile(entry, io.BytesIO(file.content))

    return gzip.compress(buffer.getvalue(), compresslevel=6, mtime=0)
