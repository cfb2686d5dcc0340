"""Extracting a node's files unchanged, and never outside the destination directory."""

from __future__ import annotations

import io
import os
import tarfile
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.archive import Entry, Kind, Writer
from drkit.cluster import files
from drkit.errors import TargetNotEmpty, VerificationFailed
from drkit.restore.unpack import contained, unpack

if TYPE_CHECKING:
    from pathlib import Path


def packed(*contents: tuple[Entry, bytes]) -> io.BytesIO:
    """Return a tar archive with these entries."""
    buffer = io.BytesIO()
    writer = Writer(buffer.write)
    for entry, content in contents:
        writer.add(entry, content)
    writer.close()
    buffer.seek(0)
    return buffer


def link(name: str, target: str) -> tuple[Entry, bytes]:
    return Entry(name, Kind.SYMLINK, mode=0o777, target=target), b""


def test_files_come_out_as_they_were(tmp_path: Path) -> None:
    into = tmp_path / "new" / "out"
    archive = packed(
        (Entry("etc", Kind.DIRECTORY, mode=0o555), b""),
        (Entry("etc/unit", mode=0o644), b"[Unit]\n"),
        (Entry("var/lib/run", mode=0o4755), b"x" * 300_000),
    )
    assert unpack(archive, into) == [into / "etc/unit", into / "var/lib/run"]
    assert (into / "etc/unit").read_bytes() == b"[Unit]\n"
    assert (into / "var/lib/run").read_bytes() == b"x" * 300_000
    modes = {name: (into / name).stat().st_mode & 0o7777 for name in ("etc", "etc/unit", "var", "var/lib/run")}
    assert modes == {"etc": 0o500, "etc/unit": 0o600, "var": 0o700, "var/lib/run": 0o700}


def test_links_lead_where_they_led(tmp_path: Path) -> None:
    archive = packed(
        (Entry("srv/token"), b"secret"), link("srv/node-token", "/srv/token"), link("a/up", "../../../srv")
    )
    unpack(archive, tmp_path)
    assert (tmp_path / "srv/node-token").read_bytes() == b"secret"
    assert (tmp_path / "a/up/token").read_bytes() == b"secret"


@given(st.lists(st.sampled_from(["a", "b", "..", ".", "", "/"]), max_size=8).map("/".join))
def test_no_link_leads_out(target: str) -> None:
    inner = os.path.normpath(f"/root/d/{contained('d/link', target)}")
    assert inner == "/root" or inner.startswith("/root/")


def test_nothing_is_written_through_a_link(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    for name, target in (("d", str(outside)), ("d", "../outside"), ("d", ".")):
        into = tmp_path / f"into-{target.replace('/', '-')}"
        with pytest.raises(VerificationFailed, match="conflicting paths"):
            unpack(packed(link(name, target), (Entry("d/file"), b"x")), into)
    assert not list(outside.iterdir())


def test_a_link_that_was_put_there_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "into").mkdir()
    (tmp_path / "into/etc").symlink_to("/etc")
    with pytest.raises(TargetNotEmpty):
        unpack(packed((Entry("etc/new"), b"x")), tmp_path / "into")


@pytest.mark.parametrize("name", ["/etc/passwd", "../../up", "a/../../up"])
def test_a_name_that_leads_out_is_refused(tmp_path: Path, name: str) -> None:
    header = tarfile.TarInfo(name)
    with pytest.raises(VerificationFailed):
        unpack(io.BytesIO(header.tobuf() + bytes(1024)), tmp_path / "into")
    assert [path.name for path in tmp_path.iterdir()] == ["into"]


def test_what_is_no_file_is_refused(tmp_path: Path) -> None:
    for kind in (tarfile.CHRTYPE, tarfile.LNKTYPE):
        header = tarfile.TarInfo("x")
        header.type, header.linkname = kind, "/etc/shadow"
        with pytest.raises(VerificationFailed):
            unpack(io.BytesIO(header.tobuf() + bytes(1024)), tmp_path / kind.decode())


def test_a_listing_tells_files_apart() -> None:
    before = files.listing(
        packed((Entry("a"), b"1"), (Entry("b", mode=0o600), b"2"), link("l", "a"), (Entry("c"), b""))
    )
    assert before["a"] == {
        "mode": "0600",
        "sha256": "6b86b273ff34fce19d6b804eff5a3f5747ada4eaa22f1d49c01e52ddb7875b4b",
    }
    after = files.listing(packed((Entry("a"), b"3"), (Entry("b", mode=0o644), b"2"), link("l", "b"), (Entry("d"), b"")))
    assert files.differences(before, before) == []
    assert files.differences(before, after) == [
        "a has changed (content)",
        "b has changed (mode)",
        "c was removed",
        "d is new",
        "l has changed (link target)",
    ]


def test_repacking_forgets_all_but_the_files() -> None:
    """Equal files must give equal bytes so that Borg deduplicates them."""
    stored = []
    for mtime in (0, 1_700_000_000):
        header = tarfile.TarInfo("etc/a")
        header.size, header.mtime, header.uname = 3, mtime, f"user{mtime}"
        original = header.tobuf(tarfile.GNU_FORMAT) + b"abc".ljust(512, b"\0") + bytes(10240)
        buffer = io.BytesIO()
        files.repack(io.BytesIO(original), buffer.write)
        stored.append(buffer.getvalue())
    assert stored[0] == stored[1]
