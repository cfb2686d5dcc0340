"""An archive with cached items equals the one that an unpatched Borg makes from scratch."""

from __future__ import annotations

import json
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drkit_lab.packages import find_borg
from tests.support.volume_site import create_unusual_files
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="changing file owners requires root")]

OPTIONS = ("--numeric-ids", "--noctime", "--nobirthtime", "--noflags")
CLOCK_REALTIME_COARSE = 5
"""The clock of files' times."""

# Prints the names that Borg opens.
CREATE = """
import json, sys
sys.modules["pytest"] = None
from drkit.borg_internals.creating import BorgCreate
opened = []
sys.addaudithook(lambda event, arguments: event == "open" and opened.append(str(arguments[0])))
nothing = lambda *_: None
BorgCreate(
    on_file=nothing, on_stop=nothing, special_paths=(), store_special=nothing, settled_before=int(sys.argv[1])
).run(sys.argv[2:])
print(json.dumps(opened))
"""


def rewrite_with_same_times(path: Path) -> None:
    before = path.stat()
    path.write_bytes(os.urandom(before.st_size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def grant_access(path: Path) -> None:
    entries = (1, 6, -1), (2, 4, 4321), (4, 4, -1), (16, 4, -1), (32, 4, -1)  # as in linux/posix_acl_xattr.h
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path, "system.posix_acl_access", acl)


def replace_with_symlink(path: Path) -> None:
    path.unlink()
    path.symlink_to("elsewhere")


def swap_directories(path: Path) -> None:
    """Give a path another file, without a change of either file's ctime."""
    other = path.parent.with_name("spare")
    parked = other.rename(other.with_name("parked"))
    path.parent.rename(other)
    parked.rename(path.parent)


CHANGES: dict[str, Callable[[Path], object]] = {
    "rewrite": rewrite_with_same_times,
    "empty": lambda path: path.write_bytes(b""),
    "grow": lambda path: path.write_bytes(os.urandom(600_000)),
    "duplicate": lambda path: shutil.copy2(path, path.with_name("other")),
    "remove": Path.unlink,
    "rename": lambda path: path.rename(path.with_name("other")),
    "hard link": lambda path: os.link(path, path.with_name("other")),
    "symlink": replace_with_symlink,
    "swap": swap_directories,
    "mode": lambda path: path.chmod(0o4711),
    "owner": lambda path: os.chown(path, 12, 34),
    "time": lambda path: os.utime(path, (1, 2)),
    "attribute": lambda path: os.setxattr(path, "user.note", os.urandom(4)),
    "acl": grant_access,
}


class Volume:
    """Has ``untouched``, and ``file`` in each of the given directories."""

    def __init__(self, home: Path, directories: Sequence[str]) -> None:
        self.home = home
        self.root = home / "volume"
        self.backups = 0

        for name in (*directories, "spare"):
            (self.root / name).mkdir(parents=True)
            (self.root / name / "file").write_bytes(os.urandom(100))
        (self.root / "untouched").write_text("content")

        self.borg("init", "--encryption=repokey")

    def run(self, *argv: str) -> str:
        env = {
            "HOME": str(self.home),
            "BORG_REPO": str(self.home / "repository"),
            "BORG_PASSPHRASE": "only for this test",
            "BORG_SELFTEST": "disabled",
        }
        return subprocess.check_output(argv, cwd=self.root, env=env, text=True)

    def borg(self, *arguments: str) -> str:
        return self.run(find_borg(), *arguments)

    def back_up(self, *, settled_before: int | None = None) -> list[str]:
        """Return the names that were opened."""
        now = time.time_ns()
        until(lambda: time.clock_gettime_ns(CLOCK_REALTIME_COARSE) > now)

        self.backups += 1
        arguments = [str(settled_before or now), *OPTIONS, f"::{self.backups}", "."]
        return list(json.loads(self.run(sys.executable, "-c", CREATE, *arguments)))

    def require_equal_to_scratch(self) -> None:
        """Remove the earlier archives first, which would take a chunk with them if it had too few references."""
        self.borg("prune", "--keep-last=1")
        self.borg("check", "--verify-data")

        self.borg("create", "--files-cache=disabled", *OPTIONS, "::scratch", ".")
        assert self._describe(str(self.backups)) == self._describe("scratch")

    def _describe(self, archive: str) -> list[object]:
        dump = json.loads(self.borg("debug", "dump-archive", f"::{archive}", "-"))
        return [dump["_items"], *(dump["_meta"][field] for field in ("items", "nfiles", "size"))]


def test_each_kind_of_change_is_noticed_and_other_files_are_not_opened(tmp_path: Path) -> None:
    volume = Volume(tmp_path, list(CHANGES))
    create_unusual_files(volume.root)
    (volume.root / "Löcher").unlink()  # drkit cuts a sparse file into other chunks
    assert "untouched" in volume.back_up()

    for name, change in CHANGES.items():
        change(volume.root / name / "file")

    assert not {"untouched", "two\nlines", "from 1960"}.intersection(volume.back_up())
    volume.require_equal_to_scratch()


def test_file_is_read_again_if_its_item_cannot_be_trusted(tmp_path: Path) -> None:
    volume = Volume(tmp_path, [])
    volume.back_up(settled_before=(volume.root / "untouched").stat().st_ctime_ns)
    assert "untouched" in volume.back_up(), "it had just changed"

    (cache,) = tmp_path.rglob("drkit-items-*")
    cache.write_bytes(cache.read_bytes().replace(b"untouched", b"untouchet"))
    assert "untouched" in volume.back_up(), "the cache is damaged"

    volume.borg("delete", "--glob-archives=*")
    assert "untouched" in volume.back_up(), "its chunk was pruned"
    assert "untouched" not in volume.back_up()


@pytest.mark.hours
@settings(max_examples=25, deadline=None)
@given(
    st.lists(
        st.lists(st.tuples(st.sampled_from(list(CHANGES)), st.sampled_from(["a/file", "a/other", "b/file"]))),
        min_size=1,
        max_size=4,
    )
)
def test_any_history_gives_the_archive_from_scratch(days: list[list[tuple[str, str]]]) -> None:
    with tempfile.TemporaryDirectory() as home:
        volume = Volume(Path(home), ["a", "b"])
        volume.back_up()

        for changes in days:
            for change, path in changes:
                with suppress(FileNotFoundError, FileExistsError, shutil.SameFileError):
                    CHANGES[change](volume.root / path)
            assert "untouched" not in volume.back_up()

        volume.require_equal_to_scratch()
