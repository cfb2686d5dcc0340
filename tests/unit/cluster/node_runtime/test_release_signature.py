"""Debian's signature is checked by whichever program the machine has."""

import platform
import shutil
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from drkit.cluster.node_runtime.archive import ARCHITECTURES
from drkit.cluster.node_runtime.debian_mirror import SUITE, apt_mirror
from drkit.cluster.node_runtime.debian_packages import unpack_programs
from drkit.cluster.node_runtime.release_signature import signed_text
from drkit.common.errors import SourceFailed


@pytest.mark.hours
@pytest.mark.parametrize("program", ["gpgv", "gpg", "sqv"])
def test_only_the_signed_release_is_accepted(program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with urllib.request.urlopen(f"{apt_mirror()}dists/{SUITE}/InRelease") as response:  # noqa: S310 - apt's own
        release = response.read()
    forged = release.replace(b"Origin: Debian", b"Origin: Forger")

    unpack_programs(tmp_path, [program], ARCHITECTURES[platform.machine()])
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    monkeypatch.setattr(shutil, "which", lambda name: name == program)

    assert signed_text(release, SUITE).startswith("Origin: Debian\n")
    for message, suite in ((forged, SUITE), (release, "bookworm"), (b"Origin: Debian\n", SUITE)):
        with pytest.raises(ValueError, match="no valid signature"):
            signed_text(message, suite)

    for mixed in (forged + release, release + forged, b"Origin: Forger\n\n" + release, release + b"Origin: Forger\n"):
        with suppress(ValueError):
            assert "Forger" not in signed_text(mixed, SUITE)


def test_missing_programs_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SourceFailed, match="install the package gpgv"):
        signed_text(b"", SUITE)
