"""The benchmark environment: a populated PostgreSQL server, a Storage Box, and a home for each tool."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench.counting_proxy import CountingProxy
from bench.meter import Meter
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.sources.postgres.client import programs
from drkit_lab import postgres as lab_postgres
from drkit_lab.packages import find_borg
from drkit_lab.postgres import LabPostgres
from drkit_lab.storage_box_server import BorgServer, run_borg_server

DATABASES = ("one", "two")
TINY = "tiny"
SPARE = "spare"
"""The target database of restores."""
PASSPHRASE = "correct horse battery staple"  # noqa: S105 - for temporary repositories
SETTINGS = {"autovacuum": "off"}
"""Added to the lab's settings. An autovacuum would slow down only one of the compared tools."""
ROUND_TRIP_SECONDS = 0.03
"""The distance of a vault in another data center."""

_SCHEMA = """
create table accounts (aid integer not null, bid integer not null, abalance integer not null, filler char(84) not null);
create table tellers (tid integer primary key, bid integer not null, tbalance integer not null, filler char(84));
create table branches (bid integer primary key, bbalance integer not null, filler char(88));
create table history (tid integer, bid integer, aid integer, delta integer, mtime timestamp, filler char(22));
"""
_FILLER = "substr(md5(random()::text) || md5(random()::text) || md5(random()::text), 1, 84)"


@dataclass(frozen=True)
class Testbed:
    """The servers, directories and meter that all benchmarks share."""

    directory: Path
    postgres: LabPostgres
    box: BorgServer
    meter: Meter
    rows: int
    """Rows of the large table of each database."""
    databases: tuple[str, ...] = DATABASES
    """Those that the tools back up."""

    def home(self, name: str) -> Path:
        """Return a tool's home directory."""
        return self.directory / "homes" / name

    def environment(self, name: str) -> dict[str, str]:
        """Return an environment that confines a tool's caches and state to its home directory."""
        home = self.home(name)
        (home / "tmp").mkdir(parents=True, exist_ok=True)

        common = process.clean_environment()
        return {
            "PATH": common["PATH"],
            "LANG": common["LANG"],
            "LC_ALL": common["LC_ALL"],
            "HOME": str(home),
            "TMPDIR": str(home / "tmp"),
        }

    def reset_tool(self, name: str) -> None:
        """Remove a tool's home directory and repository, so that its next backup is a first run."""
        for path in (self.home(name), self.box.storage / name):
            shutil.rmtree(path, ignore_errors=True)

    def client(self, program: str) -> str:
        """Return the path of a PostgreSQL client program. All tools use the same one."""
        return programs.find_client(program, self.postgres.major)

    def libpq(self) -> dict[str, str]:
        """Return the libpq environment variables for the server."""
        return {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.postgres.port),
            "PGUSER": "postgres",
            "PGPASSWORD": self.postgres.password,
        }

    def remote_shell(self) -> str:
        """Return the ssh command for the Storage Box, with OpenSSH's defaults for all other options."""
        host_key_options = f"-o UserKnownHostsFile={self.box.known_hosts} -o StrictHostKeyChecking=yes"
        return f"ssh -o BatchMode=yes -o IdentitiesOnly=yes -i {self.box.key} {host_key_options}"

    def authorize(self, public_key: str) -> None:
        """Let another key use Borg on the Storage Box."""
        with (self.box.directory / "authorized_keys").open("a") as file:
            file.write(f'restrict,command="{borg()} serve" {public_key.strip()}\n')

    @contextmanager
    def served_by(self, program: str) -> Iterator[None]:
        """Give the logins during the block another program than Borg."""
        file = self.box.directory / "authorized_keys"
        original = file.read_text()

        file.write_text(original.replace(borg(), program))
        try:
            yield
        finally:
            file.write_text(original)

    def execute(self, database: str, *statements: str) -> None:
        """Run statements, each in a transaction of its own."""
        with self.postgres.dsn(database).connect() as connection:
            for statement in statements:
                connection.execute(statement)

    def checkpoint(self) -> None:
        """Bring the server to the state in which every timed run starts."""
        self.execute("postgres", "checkpoint")

    def drop(self, database: str) -> None:
        """Drop a database if it exists."""
        self.execute("postgres", f'drop database if exists "{database}" with (force)')

    def recreate(self, database: str) -> None:
        """Create an empty database, replacing any existing one."""
        self.drop(database)
        self.execute("postgres", f'create database "{database}" template template0')


@contextmanager
def start_testbed(rows: int, idle_timeout: float) -> Iterator[Testbed]:
    """Start the servers and create the data. Remove everything on exit.

    Args:
        rows: the size of each database's large table; 4.5 million give a dump of 0.45 GB.
        idle_timeout: maximum seconds to wait for an idle machine before each run.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drkit-bench-")))
        directory.chmod(0o711)  # the server may run as another user
        postgres = stack.enter_context(lab_postgres.server(directory, settings=SETTINGS))
        box = stack.enter_context(run_borg_server(directory))

        meter = Meter(_pids(directory, box), sessions="sshd", idle_timeout=idle_timeout)
        testbed = Testbed(directory, postgres, box, meter, rows)
        _create_databases(testbed)
        yield testbed


@contextmanager
def behind_proxy(testbed: Testbed) -> Iterator[tuple[Testbed, CountingProxy]]:
    """Yield the testbed with a proxy in front of its Storage Box, and that proxy."""
    box = testbed.box
    with closing(CountingProxy(box.port)) as proxy:
        with box.known_hosts.open("a") as known_hosts:
            known_hosts.write(f"[127.0.0.1]:{proxy.port} {(box.directory / 'host_key.pub').read_text()}")

        yield replace(testbed, box=replace(box, port=proxy.port)), proxy


def postmaster_pid(directory: Path) -> int:
    """Return the process id of the lab's PostgreSQL server that was started in a directory."""
    pid, *_ = (directory / "postgres" / "data" / "postmaster.pid").read_text(encoding="utf-8").split()
    return int(pid)


def _pids(directory: Path, box: BorgServer) -> Mapping[str, int]:
    sshd = (box.directory / "sshd.pid").read_text(encoding="ascii")
    return {"postgresql": postmaster_pid(directory), "sshd": int(sshd)}


def create_accounts(testbed: Testbed, database: str, *, seed: float) -> None:
    """Create pgbench's tables with random filler, because pgbench's blanks would compress to nothing."""
    testbed.recreate(database)
    branches = max(1, testbed.rows // 100_000)
    testbed.execute(
        database,
        f"select setseed({seed})",  # Borg would deduplicate identical databases
        _SCHEMA,
        f"insert into accounts select i, (i - 1) / 100000 + 1, 0, {_FILLER} from generate_series(1, {testbed.rows}) i",
        f"insert into tellers select i, (i - 1) / 10 + 1, 0, null from generate_series(1, {branches * 10}) i",
        f"insert into branches select i, 0, null from generate_series(1, {branches}) i",
        "alter table accounts add primary key (aid)",
        "vacuum analyze",
    )


def _create_databases(testbed: Testbed) -> None:
    for number, database in enumerate(DATABASES, 1):
        create_accounts(testbed, database, seed=number / 10)

    testbed.recreate(TINY)
    testbed.execute(
        TINY, "create table notes (id integer primary key, note text)", "insert into notes values (1, 'one')"
    )


def update_rows(testbed: Testbed) -> None:
    """Change the balance and filler of a random 1 % of the rows."""
    for database in testbed.databases:
        testbed.execute(
            database,
            f"update accounts set abalance = abalance + 1, filler = {_FILLER} where random() < 0.01",
            # Otherwise the next reader would pay for the cleanup.
            "vacuum analyze",
        )


def dump_to_file(testbed: Testbed, database: str, into: Path) -> int:
    """Dump a database to a file with the options that all tools use, and return the size in bytes."""
    argv = [testbed.client("pg_dump"), "-Fc", "-Z0", "--file", str(into), database]
    result = process.run(argv, deadline=600, env={**testbed.environment("manual"), **testbed.libpq()})
    if result.status != 0:
        raise DrkitError(process.tail(result.stderr))
    return into.stat().st_size


def borg() -> str:
    """Return the path of the Borg executable that all tools use."""
    return os.fspath(find_borg())
