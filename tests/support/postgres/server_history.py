"""A small PostgreSQL server that can fail over, go back and start anew, with drkit in this process.

Its segments have 1 MB and the vaults are in memory, so that a history takes seconds.
"""

from __future__ import annotations

import itertools
import json
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from drkit.backup import source_retries
from drkit.backup.run import BackupReport, BackupRequest, backup
from drkit.cluster.sql.connection import Dsn
from drkit.common import process
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.progress import PlainReporter
from drkit.common.retries import Backoff
from drkit.common.sandbox import command as sandbox_command
from drkit.config.loader import load_config
from drkit.restore.extract_files import extract
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.wal import archiver, replication
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.archiver import WalArchiver
from drkit.sources.postgres.wal.maintenance import ContinuousWal
from drkit.sources.postgres.wal.spool import audit_with_spools
from drkit.sources.postgres.wal.streams import configured_streams
from drkit.steps.request import RestoreRequest
from drkit.vault.points import signing
from drkit.vault.site import Site
from drkit_lab.postgres import unprivileged_user
from tests.support.postgres import versions
from tests.support.vault.memory_vault import MemoryVault
from tests.support.waiting import until

PRIMARY = "second"
OLD_PRIMARY = "first"
"""The hosts in the connection string. An old primary that comes back is tried first."""
_SETTINGS = """listen_addresses = ''
fsync = off
autovacuum = off
shared_buffers = 4MB
max_slot_wal_keep_size = 1GB
wal_keep_size = 1GB
max_prepared_transactions = 300
"""
_find_sandbox = cache(sandbox_command.find_sandbox)


class ServerHistory:
    """Each database has a table ``items``. ``data`` is the primary's data directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.data = directory
        self.env = process.clean_environment()
        self.bin_dir = versions.bin_dir()
        self.vaults = {name: MemoryVault(name) for name in ("databases", "wal")}
        self.archiver: WalArchiver | None = None
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self._user = unprivileged_user()
        self._numbers = itertools.count()

        if self._user:
            shutil.chown(directory, self._user)
        self.run("mkdir", PRIMARY, OLD_PRIMARY)
        self.configure({"shop": "shop"})

    def run(self, *argv: object) -> str:
        """Run a program as the server's user."""
        command = ["env", "-C", str(self.directory), *map(str, argv)]
        result = process.run(command, deadline=300, env=self.env, user=self._user)
        assert result.status == 0, result.stderr
        return result.stdout.decode()

    def configure(self, sources: Mapping[str, str], *, continuous: bool = True) -> None:
        """Write ``drkit.yaml`` with the database of each source. The archiver stops."""
        self.kill_archiver()

        for name, database in sources.items():
            hosts = f"{self.directory / OLD_PRIMARY},{self.directory / PRIMARY}"
            (self.directory / f"{name}.dsn").write_text(f"host={hosts} user=postgres dbname={database}")

        document = {
            "cluster": {"name": "shop"},
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "UNUSED"}, "keep": {"daily": 1}}},
            "databases": [{"name": name, "dsn": {"file": f"{name}.dsn"}, "continuous": continuous} for name in sources],
        }
        file = self.directory / "drkit.yaml"
        file.write_text(json.dumps(document))

        config = load_config(file)
        signing.load_or_create_signer(config, may_create=True)
        vaults: Any = {name: self.vaults[name] for name in config.vaults}
        self.site = Site(config, vaults, signing.load_verifier(config), file)
        self.archive = WalArchive(config, vaults, PlainReporter())
        self.wal = ContinuousWal(self.archive)

    def new_path(self) -> Path:
        return self.directory / str(next(self._numbers))

    def initdb(self, *options: str) -> Path:
        data = self.new_path()
        self.run(self.bin_dir / "initdb", "-NUpostgres", "-EUTF8", "--locale=C", "--wal-segsize=1", *options, data)
        with (data / "postgresql.conf").open("a") as file:
            file.write(_SETTINGS)
        return data

    def copy(self, data: Path) -> Path:
        """Copy an idle or stopped server, as a snapshot of its disk does."""
        self.run("cp", "-a", data, copy := self.new_path())
        (copy / "postmaster.pid").unlink(missing_ok=True)
        return copy

    def start(self, data: Path, host: str = PRIMARY) -> None:
        self.stop(OLD_PRIMARY)
        self.stop(host)
        argv = [str(self.bin_dir / "postgres"), "-D", str(data), "-k", str(self.directory / host)]
        log = self.new_path()
        with log.open("wb") as output:
            self.servers[host] = process.spawn(argv, env=self.env, stdout=output, stderr=output, user=self._user)
        programs.wait_until_ready(self.dsn("postgres", host), self.servers[host], log)
        self.data = data if host == PRIMARY else self.data

    def stop(self, host: str = PRIMARY, *, cleanly: bool = False) -> None:
        if server := self.servers.pop(host, None):
            server.send_signal(signal.SIGINT if cleanly else signal.SIGQUIT)
            server.wait(120)
            process.stop(server)

    def promote(self, snapshot: Path) -> None:
        """Crash the primary, and promote a standby that has received only what the snapshot has."""
        self.stop()
        standby = self.copy(snapshot)
        for slot in standby.glob("pg_replslot/*"):
            shutil.rmtree(slot)
        self.run("touch", standby / "standby.signal")
        self.start(standby)
        self.sql("select pg_promote()", "checkpoint", database="postgres")

    def dsn(self, database: str, host: str = PRIMARY) -> Dsn:
        parameters = {"host": str(self.directory / host), "user": "postgres", "dbname": database}
        return Dsn(parameters, None, trust_settings=True)

    def sql(self, *statements: str, database: str = "shop") -> Any:
        with self.dsn(database).connect() as session:
            cursor = [session.execute(statement) for statement in statements][-1]
            return cursor.fetchall()[0][0] if cursor.description else None

    def create(self, database: str) -> None:
        strategy = "strategy file_copy"  # the default writes 4 MB of WAL
        self.sql(f"create database {database} {strategy}", database="postgres")
        self.sql("create table items (id int)", database=database)

    def write(self, item: int, database: str = "shop", *, padding: int = 0) -> datetime:
        """Commit a row after ``padding`` bytes of WAL, and return a time after it."""
        message = f"select pg_logical_emit_message(false, 'padding', repeat('x', {padding}))"
        self.sql(message, f"insert into items values ({item})", database=database)
        return datetime.now(UTC)

    def store_batch(self) -> WalArchiver:
        """Start the archiver if needed, and let it store everything up to now."""
        self.archiver = self.archiver or WalArchiver(self.archive, configured_streams(self.site.config)[0])
        with suppress(SourceFailed):  # it notices that its server was lost
            if self.archiver.store_batch():
                return self.archiver
        until(self.archiver.store_batch)
        return self.archiver

    def wait_for_receiver(self) -> None:
        """Wait until the spool has everything up to now."""
        now = datetime.now(UTC)

        def has_arrived() -> bool:
            with audit_with_spools(self.archive, now) as listing:
                return any(mark.time >= now for record in listing.records for mark in record.marks)

        until(has_arrived, every=0.05)

    def kill_archiver(self, *, lose_disk: bool = False) -> None:
        """End the receiver without storing anything."""
        if self.archiver:
            self.archiver.close()
        self.archiver = None
        if lose_disk:
            shutil.rmtree(self.archive.directory, ignore_errors=True)

    def back_up(self) -> BackupReport:
        self.kill_archiver()
        return backup(self.site, BackupRequest(), self.archive.reporter)

    def prune(self) -> None:
        """Prune the WAL as if a month had passed, after which this machine's records of it no longer count."""
        for vault, names in self.wal.expired(datetime.now(UTC) + timedelta(days=30), update_state=False).items():
            self.vaults[vault].delete(names)
        shutil.rmtree(self.archive.directory / "reach", ignore_errors=True)

    def restored(self, at: datetime | None = None, source: str = "shop", **options: Any) -> list[int]:
        """Return the rows that a restore would load, or raise its refusal."""
        request = RestoreRequest(only=(f"database/{source}",), at=at, **options)
        (dump,) = extract(self.site, request, self.new_path(), self.archive.reporter).files
        result = process.run([str(self.bin_dir / "pg_restore"), "-at", "items", "-f-", str(dump)], deadline=60)
        assert result.status == 0, result.stderr
        return [int(line) for line in result.stdout.splitlines() if line.isdigit()]


def offered_times(refusal: DrkitError) -> list[datetime]:
    """Return the times that a refusal offers without further options."""
    return [datetime.fromisoformat(text) for text in re.findall(r"--at (\S+Z)(?! --)", refusal.hint)]


@contextmanager
def open_history(parent: Path) -> Iterator[ServerHistory]:
    """Yield a history with its own state directory, and no server yet."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in ("STATE", "CACHE", "CONFIG"):
            patch.setenv(f"XDG_{name}_HOME", str(directory / name.lower()))

        patch.setattr(replication, "HEARTBEAT_SECONDS", 0.05)
        patch.setattr(archiver, "_POLL_SECONDS", 0.02)
        patch.setattr(source_retries, "INTERRUPTION", Backoff(attempts=1))  # a dropped database does not come back
        patch.setattr(sandbox_command, "find_sandbox", _find_sandbox)

        history = ServerHistory(directory)
        for host in (PRIMARY, OLD_PRIMARY):
            stack.callback(history.stop, host)
        stack.callback(history.kill_archiver)
        yield history


@pytest.fixture(scope="module")
def shop_files(lab_directory: Path) -> Iterator[Path]:
    """Yield the files of a stopped server whose database ``shop`` has the row 0."""
    with open_history(lab_directory) as history:
        history.start(history.initdb())
        history.create("shop")
        history.write(0)
        history.stop(cleanly=True)
        yield history.data
