"""``find_damage`` on the files of a real etcd and of SQLite, without a cluster."""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
import subprocess
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path

import pytest
import requests

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import state
from drkit.common.errors import SourceFailed
from drkit.common.streams import ProcessOutput
from drkit.sources.k3s.datastore.damage import find_damage
from drkit_lab import packages
from drkit_lab.ports import free_port
from tests.support.k3s import kine_database
from tests.support.waiting import until

SHARED_CACHE = state.cache_dir().parent
"""A fixture gives the contract tests an empty cache, into which etcd would be downloaded in every run."""

PAGE = 4096
KEY = b"/registry/x/0030"
LAST_KEY = b"/registry/last"
GARBAGE = hashlib.shake_128(b"garbage").digest(2 * PAGE)

Damage = Callable[[Path, Path], object]
"""Changes a database and its write-ahead log."""


def judge(data: Path, node: LocalNode | None = None) -> str:
    return find_damage(node or LocalNode("k3s-1"), K3sSettings(data_directory=str(data)))


def overwrite(file: Path, offset: int, content: bytes) -> None:
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(content)


def page_of(file: Path, key: bytes = KEY) -> int:
    return file.read_bytes().index(key) // PAGE * PAGE


def overwrite_pages(file: Path, content: bytes) -> None:
    """Overwrite each page with the key, because some may be free pages with an earlier state."""
    while KEY in file.read_bytes():
        overwrite(file, page_of(file), content)


@contextmanager
def running_etcd(data: Path) -> Iterator[Callable[[bytes], None] | None]:
    """Yield a function that writes a key, or None if etcd does not start."""
    client = f"http://127.0.0.1:{free_port()}"
    options = [f"--data-dir={data}/server/db/etcd", f"--listen-client-urls={client}"]
    options += [f"--advertise-client-urls={client}", f"--listen-peer-urls=http://127.0.0.1:{free_port()}"]
    options += ["--unsafe-no-fsync", "--heartbeat-interval=10", "--election-timeout=50"]

    def put(key: bytes) -> None:
        body = {"key": b64encode(key).decode(), "value": b64encode(GARBAGE[:1500]).decode()}
        session.post(f"{client}/v3/kv/put", json=body, timeout=60).raise_for_status()

    def is_healthy() -> bool:
        with suppress(requests.ConnectionError):
            return session.get(f"{client}/health", timeout=60).ok
        return False

    with state.redirected("XDG_CACHE_HOME", SHARED_CACHE):
        argv = [str(packages.ensure_etcd()["etcd"]), *options]

    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as etcd, requests.Session() as session:
        session.trust_env = False
        try:
            until(lambda: etcd.poll() is not None or is_healthy(), every=0.02)
            yield put if etcd.poll() is None else None
        finally:
            etcd.terminate()


def etcd_files(data: Path) -> tuple[Path, Path]:
    member = data / "server/db/etcd/member"
    return member / "snap/db", max((member / "wal").glob("*.wal"))


@pytest.fixture(scope="module")
def stopped_etcd(tmp_path_factory: pytest.TempPathFactory) -> Path:
    data = tmp_path_factory.mktemp("etcd")
    with running_etcd(data) as put:
        assert put
        for key in [b"/bootstrap/0123456789ab", *(b"/registry/x/%04d" % number for number in range(60)), LAST_KEY]:
            put(key)

    # Each test copies the files, so leave out most of the zeros that etcd has allocated.
    _, wal = etcd_files(data)
    os.truncate(wal, 2**20)
    for preallocated in wal.parent.glob("*.tmp"):
        preallocated.unlink()
    return data


@pytest.fixture
def etcd(stopped_etcd: Path, tmp_path: Path) -> Path:
    return shutil.copytree(stopped_etcd, tmp_path / "k3s")


def tear_last_record(_: Path, wal: Path) -> None:
    unwritten_sector = wal.read_bytes().index(LAST_KEY) // 512 * 512 + 1024
    overwrite(wal, unwritten_sector, bytes(2 * PAGE))


ETCD_DAMAGES: dict[str, Damage] = {
    "both meta pages are garbage": lambda db, _: overwrite(db, 0, GARBAGE),
    "a data page is zeroed": lambda db, _: overwrite_pages(db, bytes(PAGE)),
    "a data page is garbage": lambda db, _: overwrite_pages(db, GARBAGE[:PAGE]),
    "the database is truncated": lambda db, _: os.truncate(db, page_of(db)),
    "four bytes of the log are wrong": lambda _, wal: overwrite(wal, wal.read_bytes().index(KEY) + 40, b"XXXX"),
    "a block of the log is garbage": lambda _, wal: overwrite(wal, page_of(wal), GARBAGE[:PAGE]),
    "the log is empty": lambda _, wal: os.truncate(wal, 0),
    "the log is missing": lambda _, wal: wal.unlink(),
    "the database is missing": lambda db, _: db.unlink(),
}

ETCD_SURVIVES: dict[str, Damage] = {
    "nothing": lambda *_: None,
    "the last record is torn": tear_last_record,
    "the log ends within a record": lambda _, wal: os.truncate(wal, wal.read_bytes().index(LAST_KEY)),
    "the first meta page is garbage": lambda db, _: overwrite(db, 0, GARBAGE[:PAGE]),
}


@pytest.mark.parametrize("damage", ETCD_DAMAGES)
def test_damage_to_etcd_is_found(etcd: Path, damage: str) -> None:
    ETCD_DAMAGES[damage](*etcd_files(etcd))

    assert ("member/wal" if "log" in damage else "member/snap/db") in judge(etcd)


@pytest.mark.parametrize("change", ETCD_SURVIVES)
def test_what_etcd_survives_is_no_damage(etcd: Path, change: str) -> None:
    ETCD_SURVIVES[change](*etcd_files(etcd))
    before = [file.read_bytes() for file in etcd_files(etcd)]

    assert judge(etcd) == ""
    assert [file.read_bytes() for file in etcd_files(etcd)] == before
    with running_etcd(etcd) as put:
        assert put


def test_database_that_etcd_has_created_in_place_of_a_lost_one_is_damage(etcd: Path, tmp_path: Path) -> None:
    with running_etcd(tmp_path / "new"):
        pass
    new_database, _ = etcd_files(tmp_path / "new")
    database, _ = etcd_files(etcd)
    shutil.copy(new_database, database)

    assert "has no data of k3s" in judge(etcd)


@contextmanager
def writing(write: Callable[[], object]) -> Iterator[None]:
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.is_set():
            write()

    writer = threading.Thread(target=repeat)
    writer.start()
    try:
        yield
    finally:
        has_ended.set()
        writer.join()


def test_running_etcd_is_intact(etcd: Path) -> None:
    with running_etcd(etcd) as put:
        assert put
        with writing(lambda: put(KEY)):
            assert judge(etcd) == ""


class OverlappingNode(LocalNode):
    """Each transfer of the file overlaps with a write, and so delivers a page of garbage."""

    file: Path

    def open(self, argv: Sequence[str]) -> AbstractContextManager[ProcessOutput]:  # type: ignore[override]
        if str(self.file) not in argv:
            return super().open(argv)

        overwrite(self.file, PAGE - 8, os.urandom(8))  # behind the content of the meta page
        return super().open(["head", "-c", str(3 * PAGE), "/dev/urandom"])


def test_read_that_overlaps_with_writes_is_no_damage(etcd: Path) -> None:
    node = OverlappingNode("k3s-1")
    node.file, _ = etcd_files(etcd)

    assert judge(etcd, node) == ""


def test_unreadable_file_is_an_error_and_no_damage(etcd: Path) -> None:
    database, _ = etcd_files(etcd)
    database.unlink()
    database.mkdir()

    with pytest.raises(SourceFailed):
        judge(etcd)


@pytest.fixture
def kine(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    """Yield an open database in ``tmp_path``. It has older rows in its file, and newer ones only in its WAL."""
    (tmp_path / "server/db").mkdir(parents=True)
    path = tmp_path / "server/db/state.db"

    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as database:
        database.executescript(f"pragma journal_mode = wal; pragma synchronous = off; {kine_database.TABLE}")
        for number in range(60):
            kine_database.put(database, f"/registry/x/{number:04}", value=GARBAGE[:1500])

        database.execute("pragma wal_checkpoint(truncate)")
        kine_database.put(database, LAST_KEY.decode(), value=GARBAGE)
        yield database


def crashed_sqlite(tmp_path: Path, damage: Damage) -> Path:
    copy = shutil.copytree(tmp_path / "server", tmp_path / "crashed/server")
    damage(copy / "db/state.db", copy / "db/state.db-wal")
    return copy.parent


def without_wal(change: Callable[[Path], None]) -> Damage:
    def damage(database: Path, wal: Path) -> None:
        wal.unlink()
        change(database)

    return damage


SQLITE_DAMAGES: dict[str, Damage] = {
    "the header is garbage": without_wal(lambda db: overwrite(db, 0, GARBAGE)),
    "a page is zeroed": lambda db, _: overwrite_pages(db, bytes(PAGE)),
    "a page is garbage": lambda db, _: overwrite_pages(db, GARBAGE[:PAGE]),
    "the database is truncated": lambda db, _: os.truncate(db, page_of(db)),
    "the database is empty": without_wal(lambda db: os.truncate(db, 0)),
    "the database is missing": lambda db, _: db.unlink(),
}

SQLITE_SURVIVES: dict[str, Damage] = {
    "nothing": lambda *_: None,
    "the last frame is torn": lambda _, wal: os.truncate(wal, wal.stat().st_size - 100),
    "a torn page is in the WAL": lambda db, _: overwrite(db, 100, GARBAGE[:1000]),
}


@pytest.mark.usefixtures("kine")
@pytest.mark.parametrize("damage", SQLITE_DAMAGES)
def test_damage_to_sqlite_is_found(tmp_path: Path, damage: str) -> None:
    assert judge(crashed_sqlite(tmp_path, SQLITE_DAMAGES[damage]))


@pytest.mark.usefixtures("kine")
@pytest.mark.parametrize("change", SQLITE_SURVIVES)
def test_what_sqlite_survives_is_no_damage(tmp_path: Path, change: str) -> None:
    data = crashed_sqlite(tmp_path, SQLITE_SURVIVES[change])
    assert judge(data) == ""

    with closing(sqlite3.connect(data / "server/db/state.db")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]


def test_running_sqlite_is_intact(kine: sqlite3.Connection, tmp_path: Path) -> None:
    with writing(lambda: kine.execute("update kine set value = randomblob(1000 + abs(random() % 9000))")):
        assert judge(tmp_path) == ""


def test_deleted_data_directory_has_no_datastore(tmp_path: Path) -> None:
    assert "has no datastore" in judge(tmp_path / "deleted")
