"""Tests for writing and reading tar archives, including hostile and damaged ones."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.errors import VerificationFailed
from drkit.common.tar import EntryType, TarEntry, TarWriter, read_tar

Entries = list[tuple[TarEntry, bytes]]


def read(archive: bytes, piece: int = 1 << 20) -> Entries:
    """Return all entries with their contents, reading at most ``piece`` bytes at a time."""

    class Slow(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            return super().read(min(piece, size) if size is not None and size >= 0 else piece)

    return [(entry, content.read_all(1 << 30)) for entry, content in read_tar(Slow(archive))]


def write(*contents: tuple[TarEntry, bytes]) -> bytes:
    buffer = io.BytesIO()
    writer = TarWriter(buffer.write)
    for entry, content in contents:
        writer.add(entry, content)
    writer.close()
    return buffer.getvalue()


def hostile(name: str, kind: bytes = tarfile.REGTYPE, target: str = "") -> bytes:
    """Return an archive with one unvalidated entry."""
    header = tarfile.TarInfo(name)
    header.type = kind
    header.linkname = target
    return header.tobuf(tarfile.GNU_FORMAT) + bytes(1024)


NAMES = st.text(st.characters(codec="utf-8", exclude_characters="\0/"), min_size=1, max_size=120).filter(
    lambda part: part not in {".", ".."}
)
PATHS = st.lists(NAMES, min_size=1, max_size=4).map("/".join)


@given(st.dictionaries(PATHS, st.binary(max_size=3000), max_size=6), st.integers(1, 2000))
def test_entries_round_trip_with_any_read_size(contents: dict[str, bytes], piece: int) -> None:
    expected = [(TarEntry(name, size=len(content), mode=0o640), content) for name, content in contents.items()]
    assert read(write(*expected), piece) == expected


def test_gnu_tar_reads_written_archives() -> None:
    archive = write(
        (TarEntry("d", EntryType.DIRECTORY, mode=0o700), b""),
        (TarEntry("d/" + "x" * 200, mode=0o4755, owner=5, group=6), b"content"),
        (TarEntry("d/link", EntryType.SYMLINK, mode=0o777, target="/" + "y" * 150), b""),
    )
    argv = ["tar", "--list", "--verbose", "--numeric-owner", "--file=-"]
    listed = subprocess.run(
        argv, input=archive, capture_output=True, check=True, env={"TZ": "UTC", "PATH": "/usr/bin:/bin"}
    )
    lines = listed.stdout.decode().splitlines()
    assert [line.split()[0] for line in lines] == ["drwx------", "-rwsr-xr-x", "lrwxrwxrwx"]
    assert lines[1].split()[1:] == ["5/6", "7", "1970-01-01", "00:00", "d/" + "x" * 200]
    assert lines[2].endswith(" -> /" + "y" * 150)


@pytest.mark.parametrize("form", ["gnu", "posix", "ustar"])
def test_archives_from_gnu_tar_are_read(tmp_path: Path, form: str) -> None:
    deep = tmp_path / ("long-" + "n" * 60) / ("m" * 60)
    deep.mkdir(parents=True)
    (deep / "odd \n name é").write_bytes(b"x" * 700)
    (tmp_path / "empty").touch(mode=0o604)
    (tmp_path / "link").symlink_to("../elsewhere")

    argv = ["tar", "--create", f"--format={form}", "--sort=name", f"--directory={tmp_path}", "."]
    found = read(subprocess.run(argv, capture_output=True, check=True).stdout)

    assert [(entry.name, entry.kind, entry.size, content) for entry, content in found] == [
        ("empty", EntryType.FILE, 0, b""),
        ("link", EntryType.SYMLINK, 0, b""),
        (deep.parent.name, EntryType.DIRECTORY, 0, b""),
        (f"{deep.parent.name}/{deep.name}", EntryType.DIRECTORY, 0, b""),
        (f"{deep.parent.name}/{deep.name}/odd \n name é", EntryType.FILE, 700, b"x" * 700),
    ]
    assert found[1][0].target == "../elsewhere"


def test_unread_content_is_skipped() -> None:
    archive = write((TarEntry("a"), b"a" * 5000), (TarEntry("b"), b"b"))
    found = []
    for entry, content in read_tar(io.BytesIO(archive)):
        found.append((entry.name, content.read(1)))
    assert found == [("a", b"a"), ("b", b"b")]


@pytest.mark.parametrize("name", ["/etc/passwd", "../up", "a/../../up", "a//b", "a/./b", "", ".", "..", "a/.."])
def test_unsafe_paths_are_rejected(name: str) -> None:
    with pytest.raises(VerificationFailed):
        read(hostile(name))


def test_duplicate_name_is_rejected() -> None:
    """The second entry would silently replace the first."""
    with pytest.raises(VerificationFailed, match="twice"):
        read(write((TarEntry("a"), b"1"), (TarEntry("a"), b"2")))


def test_hard_links_and_devices_have_no_content() -> None:
    for kind in (tarfile.LNKTYPE, tarfile.CHRTYPE, tarfile.FIFOTYPE):
        assert read(hostile("a", kind, "/etc/passwd")) == [(TarEntry("a", EntryType.OTHER, mode=0o644), b"")]


@given(st.data())
def test_truncation_is_detected_and_corruption_yields_no_unsafe_path(data: st.DataObject) -> None:
    intact = write((TarEntry("n" * 150), b"c" * 600), (TarEntry("b", mode=0o600), b""))
    length = data.draw(st.integers(0, len(intact) - 2 * 512 - 1))
    with pytest.raises(VerificationFailed):
        read(intact[:length])
    at = data.draw(st.integers(0, len(intact) - 1))
    bit = data.draw(st.integers(0, 7))
    damaged = bytearray(intact)
    damaged[at] ^= 1 << bit
    try:
        found = read(bytes(damaged))
    except VerificationFailed:
        return
    assert all(not entry.name.startswith("/") and ".." not in entry.name.split("/") for entry, _ in found)


def test_oversized_header_is_rejected_before_reading() -> None:
    for kind in (tarfile.GNUTYPE_LONGNAME, tarfile.XHDTYPE, tarfile.XGLTYPE):
        header = tarfile.TarInfo("x")
        header.type = kind
        header.size = 8 << 30
        with pytest.raises(VerificationFailed, match="header of"):
            read(header.tobuf(tarfile.GNU_FORMAT))


@pytest.mark.parametrize("record", [b"9 path=x\n ", b"99 path=x\n", b"x path=x\n", b"0 =\n", b"3 a\n", b"-5 a=b\n"])
def test_malformed_extended_header_is_rejected(record: bytes) -> None:
    header = tarfile.TarInfo("x")
    header.type = tarfile.XHDTYPE
    header.size = len(record)
    block = header.tobuf(tarfile.USTAR_FORMAT) + record.ljust(512, b"\0")
    with pytest.raises(VerificationFailed):
        read(block + hostile("a"))
