"""Extracting a node's files unchanged, and never outside the destination directory."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.common.tar import EntryType, TarEntry, TarWriter
from drkit.sources.k3s import file_archive
from drkit.sources.k3s.unpack_files import confine_link, unpack_node_files


def make_archive(*contents: tuple[TarEntry, bytes]) -> io.BytesIO:
    """Return a tar archive with these entries."""
    buffer = io.BytesIO()
    writer = TarWriter(buffer.write)
    for entry, content in contents:
        writer.add(entry, content)
    writer.close()
    buffer.seek(0)
    return buffer


def link(name: str, target: str) -> tuple[TarEntry, bytes]:
    return TarEntry(name, EntryType.SYMLINK, mode=0o777, target=target), b""


def test_files_keep_their_contents_and_only_owner_permissions(tmp_path: Path) -> None:
    into = tmp_path / "new" / "out"
    archive = make_archive(
        (TarEntry("etc", EntryType.DIRECTORY, mode=0o555), b""),
        (TarEntry("etc/unit", mode=0o644), b"[Unit]\n"),
        (TarEntry("var/lib/run", mode=0o4755), b"x" * 300_000),
    )
    assert unpack_node_files(archive, into) == [into / "etc/unit", into / "var/lib/run"]
    assert (into / "etc/unit").read_bytes() == b"[Unit]\n"
    assert (into / "var/lib/run").read_bytes() == b"x" * 300_000
    modes = {name: (into / name).stat().st_mode & 0o7777 for name in ("etc", "etc/unit", "var", "var/lib/run")}
    assert modes == {"etc": 0o500, "etc/unit": 0o600, "var": 0o700, "var/lib/run": 0o700}


def test_symlinks_resolve_within_the_extracted_tree(tmp_path: Path) -> None:
    archive = make_archive(
        (TarEntry("srv/token"), b"secret"), link("srv/node-token", "/srv/token"), link("a/up", "../../../srv")
    )
    unpack_node_files(archive, tmp_path)
    assert (tmp_path / "srv/node-token").read_bytes() == b"secret"
    assert (tmp_path / "a/up/token").read_bytes() == b"secret"


@given(st.lists(st.sampled_from(["a", "b", "..", ".", "", "/"]), max_size=8).map("/".join))
def test_no_symlink_escapes_the_destination(target: str) -> None:
    inner = os.path.normpath(f"/root/d/{confine_link('d/link', target)}")
    assert inner == "/root" or inner.startswith("/root/")


def test_nothing_is_written_through_a_symlink(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    for name, target in (("d", str(outside)), ("d", "../outside"), ("d", ".")):
        into = tmp_path / f"into-{target.replace('/', '-')}"
        with pytest.raises(VerificationFailed, match="conflicting paths"):
            unpack_node_files(make_archive(link(name, target), (TarEntry("d/file"), b"x")), into)
    assert not list(outside.iterdir())


def test_destination_with_an_existing_symlink_is_refused(tmp_path: Path) -> None:
    (tmp_path / "into").mkdir()
    (tmp_path / "into/etc").symlink_to("/etc")
    with pytest.raises(TargetNotEmpty):
        unpack_node_files(make_archive((TarEntry("etc/new"), b"x")), tmp_path / "into")


@pytest.mark.parametrize("name", ["/etc/passwd", "../../up", "a/../../up"])
def test_path_traversal_is_refused(tmp_path: Path, name: str) -> None:
    header = tarfile.TarInfo(name)
    with pytest.raises(VerificationFailed):
        unpack_node_files(io.BytesIO(header.tobuf() + bytes(1024)), tmp_path / "into")
    assert [path.name for path in tmp_path.iterdir()] == ["into"]


def test_devices_and_hard_links_are_refused(tmp_path: Path) -> None:
    for kind in (tarfile.CHRTYPE, tarfile.LNKTYPE):
        header = tarfile.TarInfo("x")
        header.type = kind
        header.linkname = "/etc/shadow"
        with pytest.raises(VerificationFailed):
            unpack_node_files(io.BytesIO(header.tobuf() + bytes(1024)), tmp_path / kind.decode())


def test_listing_reports_changes_without_file_contents() -> None:
    before = file_archive.list_archive(
        make_archive((TarEntry("a"), b"1"), (TarEntry("b", mode=0o600), b"2"), link("l", "a"), (TarEntry("c"), b""))
    )
    assert before["a"] == {
        "mode": "0600",
        "sha256": "6b86b273ff34fce19d6b804eff5a3f5747ada4eaa22f1d49c01e52ddb7875b4b",
    }

    after = file_archive.list_archive(
        make_archive((TarEntry("a"), b"3"), (TarEntry("b", mode=0o644), b"2"), link("l", "b"), (TarEntry("d"), b""))
    )
    assert file_archive.diff_listings(before, before) == []
    assert file_archive.diff_listings(before, after) == [
        "a has changed (content)",
        "b has changed (mode)",
        "c was removed",
        "d is new",
        "l has changed (link target)",
    ]


def test_repacking_drops_timestamps_and_user_names() -> None:
    """Equal files must give equal bytes so that Borg deduplicates them."""
    stored = []
    for mtime in (0, 1_700_000_000):
        header = tarfile.TarInfo("etc/a")
        header.size = 3
        header.mtime = mtime
        header.uname = f"user{mtime}"
        original = header.tobuf(tarfile.GNU_FORMAT) + b"abc".ljust(512, b"\0") + bytes(10240)
        buffer = io.BytesIO()
        file_archive.repack(io.BytesIO(original), buffer.write)
        stored.append(buffer.getvalue())
    assert stored[0] == stored[1]
