"""Everything that the events of a story act on."""

from __future__ import annotations

import itertools
import os
import platform
import re
import shlex
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from pathlib import Path
from unittest.mock import patch

from drkit.common.process import clean_environment
from drkit_lab.k3s.standin.api_clients import NodeApiClient
from tests.histories.applications import AS_SERVER, Application, postgres_programs
from tests.histories.judge.command import Words
from tests.histories.judge.contents import DatabasePrograms
from tests.histories.judge.invariants import Judge
from tests.histories.judge.state import PRODUCTION, Observer, applications_in
from tests.histories.judge.vaults import VaultReader
from tests.histories.owner import Owner
from tests.histories.recovery import Recovery
from tests.histories.rig import forked_agent
from tests.histories.rig.cluster import Cluster, Shape, boot_staging, connect, mariadb_prefix
from tests.histories.rig.machines import DATABASE_ACCOUNT, Hetzner, Provider
from tests.support.derived_keys import DerivedKeys
from tests.support.forked_borg import fork_guarded_borg, fork_served_borg, run_fork_server
from tests.support.hollow.servers import HollowServer, hollow_network
from tests.support.http_sink import sink

_STREAM_SECONDS = 0.5


class World:
    """A network with the owner's machine, and soon a cluster. It ends with ``stack``."""

    def __init__(self, stack: ExitStack, log: Callable[[str], None]) -> None:
        self._stack = stack
        self._numbers = itertools.count(1)
        self.applications: dict[str, Application] = {}

        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.directory.chmod(0o755)
        home = self._create_directory("home")

        stack.enter_context(patch("drkit.vault.borg.BORG", stack.enter_context(fork_guarded_borg())))
        stack.enter_context(patch("drkit.vault.borg.derive_key", DerivedKeys(self._create_directory("derived-keys"))))
        plain_borg = stack.enter_context(fork_served_borg())
        local_python = self._fork_local_agents()

        programs = DatabasePrograms(environment=_program_variables())
        self.network = stack.enter_context(hollow_network(home))
        self.cluster = Cluster()
        self.observer = Observer(programs=programs, clusters={}, disks=self.cluster.disks)

        inbox = stack.enter_context(sink())
        environment = {
            "PATH": _program_variables()["PATH"],
            "TMPDIR": tempfile.gettempdir(),
            "NOTIFY_URL": f"json://{inbox.address}/message",
            "PING_URL": f"http://{inbox.address}/ping",
            "DRKIT_INSTALL_SERVICE": "0",
            "DRKIT_DOWNLOAD_PROGRAMS": "0",
            "DRKIT_RETRY_SECONDS": "0",
        }
        self.owner = Owner(
            home=home,
            environment=environment,
            cluster=self.cluster,
            observer=self.observer,
            judge=Judge(
                vaults=VaultReader(borg=plain_borg, scratch=self._create_directory("judge"), programs=programs)
            ),
            streaming=self._streaming,
            prepare_process=partial(forked_agent.use_forked_agents, local_python),
            log=log,
        )
        self.recovery = Recovery(self.owner, self.applications, self.new_value)

    def start_cluster(self, shape: Shape, *, at_hetzner: bool = False) -> None:
        if not shape.has_etcd:
            self.network.add_kine()

        provider = Hetzner(self.network, self.owner.home, self._stack) if at_hetzner else Provider(self.network)
        self.owner.environment.update(provider.environment)

        self.cluster.start(provider, shape)
        self.observer.clusters[PRODUCTION] = self.cluster.api

    def new_value(self, subject: str, kind: str = "written") -> str:
        """Return a value that no other write has."""
        return f"{kind}-{subject}-{next(self._numbers)}"

    @cached_property
    def staging(self) -> tuple[HollowServer, NodeApiClient]:
        """The owner's second cluster."""
        server = boot_staging(self.network)
        self.observer.clusters["staging"] = connect(server)

        return server, self.observer.clusters["staging"]

    @cached_property
    def outside_server(self) -> str:
        """The address of a PostgreSQL server outside the cluster, without the name of a database."""
        server = self.network.boot("outside")
        server.run("cat >>/etc/passwd", DATABASE_ACCOUNT)
        server.run(f"""
            chmod 755 /
            install -d -o 999 /database
            PATH={postgres_programs()}:$PATH
            {AS_SERVER} initdb --no-sync --auth=trust --username=postgres /database
            echo 'host all all all trust' >>/database/pg_hba.conf
            {AS_SERVER} pg_ctl start -D /database -l /database/log -o '-F -h {server.address} -k /database'""")

        return f"postgresql://postgres@{server.address}"

    def create_outside_database(self, name: str) -> str:
        """Create a database with one row on that server, and return its address."""
        address = f"{self.outside_server}/{name}"
        programs = self.observer.programs

        programs.run("psql", f"--command=create database {name}", self.outside_server)
        programs.run("psql", f"--command=create table notes as select '{self.new_value(name)}' as value", address)

        return address

    @contextmanager
    def full_vaults(self) -> Iterator[None]:
        """Have Borg refuse each commit for lack of space."""
        settings = {file: file.read_text() for file in self.directory.glob("vault/**/config")}

        for file, text in settings.items():
            file.write_text(re.sub("additional_free_space = .*", "additional_free_space = 1000T", text))
        try:
            yield
        finally:
            for file, text in settings.items():
                file.write_text(text)

    @contextmanager
    def clock_ahead(self, offset: timedelta) -> Iterator[None]:
        """Have drkit date its backups and judge their ages by a wrong time. TLS keeps the right one."""
        prepare = partial(_shift_clock, offset, self.owner.prepare_process)

        with patch.object(self.owner, "prepare_process", prepare):
            yield

    @contextmanager
    def _streaming(self, words: Words) -> Iterator[set[str]]:
        named = applications_in(str(words)) if words.restores else []
        busy = [self.applications[name] for name in named if self.applications[name].is_busy]
        if words.verb == "backup":  # it takes long, so more writers would take much of the processor
            busy = [app for app in self.applications.values() if app.is_busy][:1]

        acknowledged: set[str] = set()
        has_ended = threading.Event()
        threads = [threading.Thread(target=self._stream, args=(app, acknowledged, has_ended)) for app in busy]

        for thread in threads:
            thread.start()
        try:
            yield acknowledged
        finally:
            has_ended.set()
            for thread in threads:
                thread.join()

    def _stream(self, app: Application, acknowledged: set[str], has_ended: threading.Event) -> None:
        """Send requests to whichever pod is running. They write to the database and to new files in turn."""
        for is_row in itertools.cycle((app.database != "none", False)):
            value = self.new_value(app.name, "streamed")
            insert = f"insert into notes values ('{value}')"
            script = app.sql_script(insert) if is_row else f"echo {value} >/data/{value}"

            if self.cluster.run_in_pod(app.name, "web", script):
                acknowledged.add(value)
            if has_ended.wait(_STREAM_SECONDS):
                return

    def _fork_local_agents(self) -> str:
        """Return the program that starts a forked agent on the owner's machine."""
        client = self._stack.enter_context(run_fork_server(clean_environment(), ("-m", forked_agent.__name__)))

        program = self.directory / "forked-python"
        program.write_text(f'#!/bin/sh\nexec {shlex.join([*client, sys.executable])} "$@"\n')
        program.chmod(0o755)
        return str(program)

    def _create_directory(self, name: str) -> Path:
        (self.directory / name).mkdir()
        return self.directory / name


def _shift_clock(offset: timedelta, prepare: Callable[[], None]) -> None:
    patch("drkit.common.clock.SystemClock.now", lambda _clock: datetime.now(UTC) + offset).start()
    prepare()


def _program_variables() -> dict[str, str]:
    mariadb = mariadb_prefix()

    return {
        "PATH": f"{postgres_programs()}:{mariadb}/bin:{mariadb}/sbin:{os.environ['PATH']}",
        "LD_LIBRARY_PATH": f"{mariadb}/lib/{platform.machine()}-linux-gnu",
    }
