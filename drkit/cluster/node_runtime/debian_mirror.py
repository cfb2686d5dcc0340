"""Downloading packages of Debian's release from a mirror, for any architecture and without root.

The mirror is untrusted. The release key signs the digest of the index, and the index has the digest of each package.
That signature never expires, so a mirror could offer an old point release with known flaws. drkit therefore requires a
minimum version.

Versions are not pinned, because each point release removes the packages that it replaces from all mirrors. A lock
file would stop working within months, and the user would notice that in a disaster. Within a release, Debian only
fixes bugs.
"""

from __future__ import annotations

import hashlib
import lzma
import os
import re
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from drkit.cluster.node_runtime.release_signature import signed_text
from drkit.common.errors import SourceFailed

SUITE = "trixie"
MIRROR_VARIABLE = "DRKIT_DEBIAN_MIRROR"

_OLDEST_POINT_RELEASES = {"bookworm": (12, 14), "trixie": (13, 7)}
"""One before the newest at drkit's release, so that a mirror which lags a little still works in a disaster."""
_PYTHON_APT_TEMPLATE = Path("/usr/share/python-apt/templates/Debian.info")
"""Names Debian's main mirror, also on Ubuntu."""
_LIBRARY = re.compile(r"(?:^|, )(?!\S+-perl)(z?lib[\w.+-]+)")
"""Finds the shared libraries in the field ``Depends``. Of several alternatives, the first one counts."""
_MIRROR_LIST = "mirror+file:"
_TIMEOUT_SECONDS = 60
_MAX_FILE_BYTES = 64 * 1024**2
_PARALLEL_DOWNLOADS = 4


def download_packages(
    names: Sequence[str], architecture: str, suite: str = SUITE, *, with_libraries: bool = False
) -> list[bytes]:
    """Return the ``.deb`` files of packages. Of their dependencies, at most the shared libraries are added.

    Raises:
        SourceFailed: no mirror is known, it cannot be reached, or it has sent something that Debian has not signed.
    """
    mirror = _find_mirror().rstrip("/")
    index = _download_index(mirror, suite, architecture)

    packages: dict[str, dict[str, str]] = {}
    pending = list(names)
    while pending:
        name = pending.pop(0)
        if name not in packages:
            packages[name] = _find_package(index, name)
            if with_libraries:
                pending += _list_libraries(packages[name])

    with ThreadPoolExecutor(_PARALLEL_DOWNLOADS) as pool:
        return list(pool.map(partial(_download_package, mirror), packages.values()))


def apt_mirror() -> str | None:
    """Return the Debian mirror that this machine's apt uses, or None on other distributions."""
    # Before the first `apt-get update`, as in an image, apt knows the name of the release but not its origin.
    return _ask_apt("Origin: Debian") or _ask_apt("--no-release-info", f"Release: {SUITE}", "Component: main")


def _ask_apt(*conditions: str) -> str | None:
    argv = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", *conditions]
    try:
        result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return None

    mirror = next((mirror for mirror in result.stdout.splitlines() if "security" not in mirror), None)
    if mirror is None or not mirror.startswith(_MIRROR_LIST):
        return mirror

    # Debian's cloud images list their mirrors in a file; see apt-transport-mirror(1).
    return _search_file(Path(mirror.removeprefix(_MIRROR_LIST)), r"^(http\S+)")


def _find_mirror() -> str:
    mirror = os.environ.get(MIRROR_VARIABLE) or apt_mirror() or _search_file(_PYTHON_APT_TEMPLATE, r"^BaseURI: (\S+)")
    if not mirror:
        raise SourceFailed(f"this machine knows no Debian mirror: set {MIRROR_VARIABLE} to the URL of one", final=True)

    return mirror


def _search_file(path: Path, pattern: str) -> str | None:
    with suppress(OSError):
        if match := re.search(pattern, path.read_text(encoding="utf-8"), re.MULTILINE):
            return match[1]
    return None


def _download_index(mirror: str, suite: str, architecture: str) -> str:
    url = f"{mirror}/dists/{suite}/InRelease"
    try:
        release = signed_text(_download(url), suite)
        _require_recent(release, suite)
    except ValueError as error:
        raise SourceFailed(f"{url} is refused: {error}") from error

    directory = f"main/binary-{architecture}"
    entry = re.search(rf"^ (?P<sha256>[0-9a-f]{{64}}) +\d+ {directory}/Packages\.xz$", release, re.MULTILINE)
    if entry is None:
        raise SourceFailed(f"{url} has no packages for {architecture}", final=True)

    # The name with the digest is right even while the mirror is updated, but not every mirror has it.
    sha256 = entry["sha256"]
    try:
        index = _download_checked(f"{mirror}/dists/{suite}/{directory}/by-hash/SHA256/{sha256}", sha256)
    except SourceFailed:
        index = _download_checked(f"{mirror}/dists/{suite}/{directory}/Packages.xz", sha256)

    return "\n" + lzma.decompress(index).decode()


def _require_recent(release: str, suite: str) -> None:
    version = re.search(r"^Version: (?P<major>\d+)\.(?P<point>\d+)$", release, re.MULTILINE)
    major, oldest_point = _OLDEST_POINT_RELEASES[suite]

    is_recent = version is not None and int(version["major"]) == major and int(version["point"]) >= oldest_point
    if not is_recent:
        raise ValueError(f"expected Debian {major}.{oldest_point} or later; set {MIRROR_VARIABLE} to a current mirror")


def _find_package(index: str, name: str) -> dict[str, str]:
    start = index.rfind(f"\nPackage: {name}\n")
    if start < 0:
        raise SourceFailed(f"Debian has no package {name}", final=True)

    paragraph = index[start : index.find("\n\n", start)]
    return dict(re.findall(r"^([\w-]+): (.*)$", paragraph, re.MULTILINE))


def _list_libraries(fields: dict[str, str]) -> list[str]:
    return [name for field in ("Pre-Depends", "Depends") for name in _LIBRARY.findall(fields.get(field, ""))]


def _download_package(mirror: str, fields: dict[str, str]) -> bytes:
    return _download_checked(f"{mirror}/{fields['Filename']}", fields["SHA256"])


def _download_checked(url: str, sha256: str) -> bytes:
    content = _download(url)
    if hashlib.sha256(content).hexdigest() != sha256:
        raise SourceFailed(f"{url} does not have the digest that Debian has signed")
    return content


def _download(url: str) -> bytes:
    import http.client  # noqa: PLC0415 - slow to import
    import urllib.request  # noqa: PLC0415

    try:
        with urllib.request.urlopen(url, timeout=_TIMEOUT_SECONDS) as response:  # noqa: S310 - the user's own mirror
            return bytes(response.read(_MAX_FILE_BYTES))
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise SourceFailed(f"cannot download {url}: {error}", transient=True) from error
