"""A PostgreSQL server with continuous archiving, as the fixture ``shop``."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.sql.connection import libpq_environment
from drkit.common import process
from drkit.common.progress import PlainReporter
from drkit.config.loader import load_config
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.restore.point_in_time import PointInTimeRecovery
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.recovery import recover
from drkit.sources.postgres.wal.streams import WalStream, configured_streams
from drkit.sources.postgres.wal.windows import ArchiveRecord, recovery_windows, windows_for
from drkit.steps.request import RestoreRequest
from drkit.vault.points import signing
from drkit.vault.points.catalog import Catalog
from drkit_lab import postgres as lab_postgres
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres, unprivileged_user
from tests.support.site import Site
from tests.support.vault.memory_vault import MemoryVault
from tests.support.waiting import until

_NOTES = "select note from public.notes order by id"


@dataclass
class Shop:
    """A server of its own. ``archive`` has vaults in memory; the commands of ``site`` use Borg."""

    site: Site
    server: LabPostgres
    home: Path
    archive: WalArchive
    stack: ExitStack

    @property
    def stream(self) -> WalStream:
        return configured_streams(self.archive.config)[0]

    def sql(self, *statements: str, database: str = "shop") -> Any:
        with self.server.dsn(database).connect() as session:
            cursor = [session.execute(statement) for statement in statements][-1]
            return cursor.fetchall()[0][0] if cursor.description else None

    def configure(self, name: str, value: str) -> None:
        self.sql(f"alter system set {name} = '{value}'", "select pg_reload_conf()")
        until(lambda: self.sql(f"show {name}") == value, every=0.1)

    def write(self, note: str, *, switch: bool = False) -> datetime:
        """Commit a row, and return a time after it."""
        statements = [f"insert into notes (note) values ('{note}')"]
        if switch:
            statements.append("select pg_switch_wal()")

        self.sql(*statements)
        return datetime.now(UTC)

    def dump_details(self) -> dict[str, Any]:
        with open_dump(NetworkDatabase(self.server.dsn("shop"), ()), checksums=True) as dump:
            while os.read(dump.fileno(), 65536):
                pass
            dump.finish()
            return dump.details()

    def records(self) -> list[ArchiveRecord]:
        return self.archive.read().streams["shop"]

    def recovered(self, at: datetime | None = None) -> list[str]:
        window = windows_for(recovery_windows(self.records()), at)[0]
        with recover(self.archive, window, at) as server, server.scratch.dsn("shop").connect() as session:
            return [note for (note,) in session.execute(_NOTES)]

    def recovery(self, **options: Any) -> PointInTimeRecovery:
        """Return the first step of a restore that has no dumps."""
        recovery = PointInTimeRecovery(self.archive, Catalog(), RestoreRequest(**options))
        self.stack.callback(recovery.close)
        return recovery

    def restored(self) -> list[str]:
        """Return the rows in the target, and drop it."""
        with self.site.connect("shop_restored") as session:
            notes = [note for (note,) in session.execute(_NOTES)]
            session.execute("insert into notes (note) values ('the target is writable')")
        with self.site.connect("postgres") as session:
            session.execute("drop database shop_restored with (force)")
        return notes

    def crash(self) -> None:
        pid_file = self.home / "data/postmaster.pid"
        os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
        until(lambda: not pid_file.exists())

    def start_standby(self) -> LabPostgres:
        """Start a standby that receives nothing after its base backup."""
        data = self.home / "standby"
        user = unprivileged_user()
        standby = replace(self.server, port=free_port())

        with libpq_environment(self.server.dsn("shop")) as (env, _):
            argv = [str(standby.bin_dir / "pg_basebackup"), "-D", str(data), "-c", "fast", "--no-sync"]
            assert not process.run(argv, deadline=120, env={**env, "PGPASSWORD": standby.password}, user=user).status
        (data / "standby.signal").touch()

        with (self.home / "standby.log").open("wb") as log:
            argv = [str(standby.bin_dir / "postgres"), "-F", "-D", str(data), "-p", str(standby.port), "-k", ""]
            running = process.spawn([*argv, "-h", "127.0.0.1"], stdout=log, stderr=log, user=user)
        self.stack.callback(process.stop, running)
        programs.wait_until_ready(standby.dsn("shop"), running, self.home / "standby.log")
        return standby


@pytest.fixture
def shop(
    site: Site, lab_directory: Path, absent_database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Shop]:
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, site.env()[name])

    site.write({"shop": "shop"}, targets={"shop": absent_database("shop_restored")})
    text = site.config.read_text().replace("from-0.dsn}", "from-0.dsn}, continuous: true")
    site.config.write_text(text)

    config = load_config(site.config)
    signing.load_or_create_signer(config, may_create=True)
    vaults = {name: MemoryVault(name) for name in config.vaults}
    vaults["databases"].create()

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=lab_directory)))
        directory.chmod(0o755)
        primary = stack.enter_context(lab_postgres.server(directory))
        (site.path / "from-0.dsn").write_text(primary.address("shop"))

        shop = Shop(site, primary, directory / "postgres", WalArchive(config, vaults, PlainReporter()), stack)
        shop.sql("create database shop", database="postgres")
        shop.sql("create table notes (id serial primary key, note text)")
        shop.configure("max_slot_wal_keep_size", "1GB")
        yield shop
