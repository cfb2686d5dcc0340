"""drkit's machine with its scheduler, the Storage Box, and the services that reach the user."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

from drkit.common import process
from drkit.common.progress import LOG_FORMAT_VARIABLE, TextLog
from drkit.common.state import write_durably
from drkit.config.loader import edit_config, update_config
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import JobRecord, JobStore, next_start
from drkit.vault.borg_command import SETTINGS
from drkit_lab import postgres as lab_postgres
from drkit_lab.hetzner_api.http_server import serve_api
from drkit_lab.storage_box_server import LoopbackStorageBox, generate_ssh_key, run_storage_box
from tests.support.forked_borg import fork_guarded_borg, fork_served_borg, run_fork_server
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.storage_box_project import StorageBoxProject, add_storage_box_project
from tests.support.http_sink import Sink, sink
from tests.support.kube.api_server import memory_api
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.recovery_key import take_recovery_key
from tests.support.site import CommandResult
from tests.support.unattended import fork_servers
from tests.support.unattended.clock import advance_to
from tests.support.unattended.cluster import DATA, DATABASE, PROGRAMS, RESTORED_DATABASE, Cluster
from tests.support.waiting import until

QUOTA_BYTES = 256 * 1024**2
PATIENCE_SECONDS = 900.0
TEMPORARY = Path("/run/tmp")

_NAME = "k3s"
_ACCOUNT = "u1"
_PORT = 23
_SEGMENT_BYTES = 4_000_000


@dataclass
class Installation:
    """What the user can do, and what the passing of time does."""

    directory: Path
    cluster: Cluster
    box: LoopbackStorageBox
    inbox: Sink
    switch: Sink
    hetzner: StorageBoxProject
    drkit: Sequence[str]
    _recovery_key: Path | None = None

    @property
    def home(self) -> Path:
        return self.directory / "home"

    @property
    def vaults(self) -> Path:
        return self.box.storage / _NAME

    @property
    def log(self) -> Path:
        """The scheduler's log."""
        return self.directory / "scheduler.log"

    @property
    def _config(self) -> Path:
        return self.home / ".config/drkit/drkit.yaml"

    # The user's commands

    def run(self, *arguments: str, expect: int | None = 0, **variables: str) -> CommandResult:
        return _run([*self.drkit, *arguments], self.home, variables, expect)

    def set_up(self) -> None:
        """Run ``drkit init``, and start the scheduler as systemd would."""
        self.home.mkdir()
        generate_ssh_key(self.home / "key")

        url = f"ssh://{_ACCOUNT}@127.0.0.1:{_PORT}/./{_NAME}"
        access = kubeconfig(self.home, self.cluster.api.url)
        self.run("init", "--config-only", f"--vault={url}", f"--kubeconfig={access}", "--ssh-key=key")

        self.box.authorized_keys.parent.mkdir()
        shutil.copy(self._config.with_name("vault-keys.pub"), self.box.authorized_keys)
        update_config(self._config, {("databases",): self._database_entries(DATABASE)})

        self.run(
            "init",
            f"--trust-host-key={self.box.fingerprint()}",
            "--spare=192.0.2.9",
            "--no-traffic",
            STORAGE_BOX_TOKEN=self.hetzner.token,
            NOTIFY_URL=f"json://{self.inbox.address}/",
            PING_URL=f"http://{self.switch.address}/ping",
        )
        self._recovery_key = take_recovery_key(self._config.parent, self.directory)
        update_config(self._config, {("targets", "spare"): {"databases": self._database_entries(RESTORED_DATABASE)}})

        with self.log.open("wb") as log:
            environment = _environment(self.home) | {LOG_FORMAT_VARIABLE: "json"}
            process.spawn([*self.drkit, "setup", "schedule", "run"], cwd=str(self.home), env=environment, stderr=log)
        until(self._loaded_schedules, PATIENCE_SECONDS)

    def _database_entries(self, database: str) -> list[dict[str, Any]]:
        secret = self._config.with_name(f"{database}.dsn")
        write_durably(secret, self.cluster.postgres.address(database))
        return [{"name": DATABASE, "dsn": {"file": secret.name}}]

    def edit(self, settings: Mapping[str, Any]) -> None:
        """Change keys such as ``schedule.prune`` in ``drkit.yaml``."""
        changes: dict[tuple[str | int, ...], Any] = {tuple(key.split(".")): value for key, value in settings.items()}
        write_durably(self._config, edit_config(self._config.read_text(), changes))

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """If the block changes ``drkit.yaml``, wait until the scheduler has noticed that by itself."""
        text = self._config.read_text()
        loaded = len(self._loaded_schedules())

        yield

        if self._config.read_text() != text:
            advance_to(datetime.now(UTC) + timedelta(minutes=1))
            until(lambda: len(self._loaded_schedules()) > loaded, PATIENCE_SECONDS)

    def restore_on_blank_machine(self) -> list[str]:
        """Restore with only the recovery key of the first day, and return what differs from the live data."""
        home = self.directory / "blank"
        home.mkdir()

        hide = f'mount -t tmpfs none {self.home} && mount -t tmpfs none {DATA} && exec "$@"'
        drkit = ["unshare", "--mount", "sh", "-c", hide, "sh", *self.drkit]
        key = f"--recovery-key={self._recovery_key}"

        try:
            _run([*drkit, "restore", key, "--to=spare", "--no-protect"], home, {}, expect=0)
            _run([*drkit, "setup", "keys", "open", key, "--output=keys"], home, {}, expect=0)
            _run([*drkit, "extract", "--config=keys/drkit.yaml", "--output=extracted"], home, {}, expect=0)
            return list(self.cluster.find_differences(home / "extracted"))
        finally:
            self.cluster.drop_restored_database()
            shutil.rmtree(home)

    # The scheduler

    def pass_time(self, end: datetime, *, with_retries: bool) -> None:
        """Let the clock jump from one job to the next, whenever the scheduler has nothing left to do.

        Args:
            with_retries: whether to stop for each retry. Otherwise it runs at the next stop.
        """
        jobs = self._loaded_schedules()[-1].split(", ")

        while datetime.now(UTC) < end:
            self._scale_segments()

            records = _read_records(jobs)
            if not with_retries:
                records = [record.replace(retry_at=None) for record in records]

            advance_to(min(end, *map(next_start, records)))
            until(lambda: _is_idle(jobs), PATIENCE_SECONDS, every=0.05)

    def _loaded_schedules(self) -> list[str]:
        return re.findall(r'scheduled \d+ jobs: ([^"]+)"', self.log.read_text())

    def _scale_segments(self) -> None:
        """Borg needs room for one segment, so the segments are scaled down with the Storage Box."""
        for config in self.vaults.rglob("config"):
            text = config.read_text()
            scaled = re.sub(r"max_segment_size = \d+", f"max_segment_size = {_SEGMENT_BYTES}", text)
            if scaled != text:
                config.write_text(scaled)


def _read_records(jobs: Sequence[str]) -> list[JobRecord]:
    return list(JobStore(_NAME, TextLog()).all(jobs).values())


def _is_idle(jobs: Sequence[str]) -> bool:
    if any(record.running or next_start(record) <= datetime.now(UTC) for record in _read_records(jobs)):
        return False

    # A job stays in the queue until its messages are sent.
    return not any(map(JobQueue(_NAME).has, jobs))


def _environment(home: Path) -> dict[str, str]:
    return {
        **process.clean_environment(),
        "HOME": str(home),
        "TMPDIR": str(TEMPORARY),
        "HCLOUD_ENDPOINT": os.environ["HCLOUD_ENDPOINT"],
        "DRKIT_RETRY_SECONDS": "0",
    }


def _run(command: Sequence[str], home: Path, variables: Mapping[str, str], expect: int | None) -> CommandResult:
    environment = {**_environment(home), **variables}
    done = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False)

    assert expect in {None, done.returncode}, f"{command[-3:]}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return CommandResult(done.returncode, done.stdout, done.stderr)


@contextmanager
def installation(directory: Path, random: Random) -> Iterator[Installation]:
    """Start all servers. This process must be in the namespaces of ``run_with_own_clock``."""
    os.environ["PATH"] = f"{PROGRAMS}:{os.environ['PATH']}"
    os.environ["HOME"] = str(directory / "home")
    TEMPORARY.mkdir()
    TEMPORARY.chmod(0o1777)

    with ExitStack() as stack:
        drkit = _start_fork_servers(stack)
        box = _start_storage_box(stack, directory)

        api = stack.enter_context(serve_api(MemoryBackend(), "unused"))
        os.environ["HCLOUD_ENDPOINT"] = api.endpoint
        hetzner = add_storage_box_project(api, _ACCOUNT)

        postgres = stack.enter_context(lab_postgres.server(directory))
        cluster = Cluster(stack.enter_context(memory_api()), postgres, random)

        inbox = stack.enter_context(sink())
        switch = stack.enter_context(sink())
        yield Installation(directory, cluster, box, inbox, switch, hetzner, drkit)


def _start_storage_box(stack: ExitStack, directory: Path) -> LoopbackStorageBox:
    with Path("/etc/passwd").open("a", encoding="utf-8") as accounts:
        accounts.write(f"{_ACCOUNT}:*:0:0::/:/bin/sh\n")

    box = stack.enter_context(run_storage_box(directory))
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={QUOTA_BYTES}", "none", box.storage], check=True)

    # The stand-in still counts the connections. But a key for Borg skips its shell, which takes a third of each call.
    borg = stack.enter_context(fork_served_borg([fork_servers.__file__, "box"]))
    shortcut = rf"""s|command="[^']*'borg[-.0-9]* (serve[^']*)'"|command="cd {box.storage}; exec {borg} \1"|"""
    key_filter = directory / "key-filter"
    key_filter.write_text(f'exec "$@" > >(sed -E {shlex.quote(shortcut)})\n')

    config = box.directory / "sshd_config"
    text = config.read_text().replace("/usr/bin/env ", f"/usr/bin/env bash {key_filter} ")
    config.write_text(f"Port {_PORT}\nUsePAM no\n{text}")
    box.restart()

    return box


def _start_fork_servers(stack: ExitStack) -> Sequence[str]:
    """Return the command that starts drkit."""
    script = fork_servers.__file__
    environment = process.clean_environment()

    clients = {
        "borg": stack.enter_context(fork_guarded_borg()),
        "agent": stack.enter_context(run_fork_server(environment | SETTINGS, [script, "agent"])),
        "drkit": stack.enter_context(run_fork_server(environment, [script, "drkit"])),
    }
    write_durably(fork_servers.CLIENTS, json.dumps(clients))

    return (*clients["drkit"], *process.DRKIT_ARGV)
