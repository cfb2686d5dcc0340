"""The stages of an acceptance run, and its record. After the cluster is built, it runs the commands of a user."""

from __future__ import annotations

import json
import os
import platform
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Any

from drkit import __version__
from drkit.availability.drill.verdict import EXCEEDED, EXIT_CODES, LOST
from drkit.common import process, state
from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.redaction import mask_document, register_secret
from drkit.config.sections import NEW_CLUSTER, SshConfig
from drkit_lab.acceptance.build_cluster import DOCUMENTS, K3S_VERSION, BuiltCluster, build_cluster
from drkit_lab.acceptance.cluster_software import Components
from drkit_lab.acceptance.empty_project import RUN, AcceptanceProject, ServerOrder
from drkit_lab.storage_box_server import generate_ssh_key

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_DRILL_VERDICTS = (EXIT_CODES[EXCEEDED], EXIT_CODES[LOST])
"""These measure the reference cluster, whose replication is asynchronous. They are no failure of drkit."""
_COUNT_DOCUMENTS = f'test "$(psql -XAtc "select count(*) from document")" = {DOCUMENTS}'  # noqa: S608 - a constant
_LOG_LINES = 200

# The parts of the restore report that go into the record.
_RESTORE_KEYS = ("verified", "rto_seconds", "critical_path", "warnings", "notes", "steps")


@dataclass(kw_only=True)
class Stage:
    """One part of the run. If it failed, ``log`` has the last lines that its drkit commands printed."""

    name: str
    passed: bool = False
    seconds: float = 0.0
    error: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)


class AcceptanceRun:
    """One run in an empty project. ``directory`` gets its keys and vaults."""

    def __init__(self, components: Components, order: ServerOrder, directory: Path, reporter: Reporter) -> None:
        self._components = components
        self._order = order
        self._directory = directory
        self._reporter = reporter

        self._project = AcceptanceProject(register_secret(components.token), components.endpoint, reporter)
        self._ssh = SshConfig(user="root", key=directory / "key", known_hosts=directory / "known_hosts")

        self.stages: list[Stage] = []
        self._stage_log: deque[str] = deque(maxlen=_LOG_LINES)

    def execute(self) -> None:
        """Run the stages until one fails. Then empty the project, even after Ctrl-C, and with signals ignored."""
        try:
            self._run_stages()
        finally:
            ignore_signals()
            self._remove_everything()

    def _run_stages(self) -> None:
        with self._stage("build the reference cluster"):
            generate_ssh_key(self._directory / "key", RUN)
            public_key = (self._directory / "key.pub").read_text()

            desired = self._project.plan(self._order, public_key)
            cluster = build_cluster(self._project.provider, desired, self._ssh, self._components)
            self._write_config(cluster)

        with self._stage("back up and verify") as stage:
            backup = self._drkit("backup")
            stage.details["sources"] = [source["name"] for source in backup["point"]["sources"]]
            self._drkit("verify")

        with self._stage("rehearse, with drills") as stage:
            stage.details |= self._drkit("rehearse", "--drills", tolerated=_DRILL_VERDICTS)

        # A rehearsal neither fences the old servers nor moves the load balancer.
        with self._stage("delete the servers"):
            self._project.delete_servers()

        with self._stage("restore") as stage:
            report = self._drkit("restore", "--to", NEW_CLUSTER, "--no-adopt")
            stage.details |= _select(report, _RESTORE_KEYS)

            if not report["verified"]:
                raise VerificationFailed("the restored data was not verified")

    def _remove_everything(self) -> None:
        with self._stage("remove everything") as stage:
            remaining = self._project.clean()
            stage.details["left"] = remaining

            if remaining:
                raise DrkitError(f"still in the project: {', '.join(remaining)}", "delete them in Hetzner's console")

    def record(self) -> dict[str, Any]:
        """Return what to attach to a bug report. Every secret of the run is masked."""
        document = {
            "passed": bool(self.stages) and all(stage.passed for stage in self.stages),
            "drkit": __version__,
            "machine": f"{platform.system()} {platform.machine()}, Python {platform.python_version()}",
            "ran_on": self._components.description,
            "k3s": K3S_VERSION,
            **asdict(self._order),
            "stages": [asdict(stage) for stage in self.stages],
        }

        return dict(mask_document(document))

    @contextmanager
    def _stage(self, name: str) -> Iterator[Stage]:
        """Announce a stage, and record the duration and the outcome of the block."""
        stage = Stage(name=name)
        self.stages.append(stage)
        self._reporter.note(f"== {name}")
        self._stage_log.clear()

        started = time.monotonic()
        try:
            yield stage
            stage.passed = True
        except BaseException as error:
            stage.error = error.message_with_hint if isinstance(error, DrkitError) else repr(error)
            stage.log = list(self._stage_log)
            raise
        finally:
            stage.seconds = round(time.monotonic() - started, 1)

    def _write_config(self, cluster: BuiltCluster) -> None:
        state.write_durably(self._directory / "passphrase", register_secret(token_hex(16)))

        token = {"env": "HCLOUD_TOKEN"}
        passphrase = {"file": "passphrase"}
        config = {
            "cluster": {
                "name": RUN,
                "kubeconfig": "ssh",
                "ssh": self._ssh.model_dump(mode="json", exclude_none=True),
                "servers": [{"name": cluster.k3s_server.name, "address": cluster.k3s_server.address}],
                "token": token,
            },
            "vaults": {
                "cluster": {"url": "vault-cluster", "passphrase": passphrase},
                "databases": {"url": "vault-databases", "passphrase": passphrase},
            },
            "signing_key": {"file": "signing.key"},
            "health": [{"url": f"http://{cluster.balancer_address}/health"}],
            "rehearsal": {"checks": [{"workload": "docfast/docfast", "command": ["sh", "-c", _COUNT_DOCUMENTS]}]},
            "targets": {NEW_CLUSTER: {"provider": "hetzner", "token": token}},
        }

        state.write_durably(self._directory / "drkit.yaml", json.dumps(config, indent=2))

    def _drkit(self, *arguments: str, tolerated: tuple[int, ...] = ()) -> Any:
        """Run a command, pass its progress on, and return its JSON output.

        Raises:
            DrkitError: the exit status is neither 0 nor ``tolerated``.
        """
        argv = [*process.DRKIT_ARGV, *arguments, "--json", "--config", str(self._directory / "drkit.yaml")]

        # The output goes to a file, because a second pipe could fill up while stderr is being read.
        with (self._directory / "output.json").open("w+b") as output:
            child = process.spawn(argv, env=self._environment(), stdout=output.fileno(), stderr=subprocess.PIPE)
            try:
                for raw_line in child.stderr or ():
                    line = raw_line.decode(errors="replace").rstrip()
                    self._stage_log.append(line)
                    sys.stderr.write(f"{line}\n")

                status = child.wait()
            finally:
                process.stop(child)

            output.seek(0)
            text = output.read().decode(errors="replace")

        if status not in {0, *tolerated}:
            # Leave half of the log for the end of stderr.
            self._stage_log.extend(text.splitlines()[: _LOG_LINES // 2])
            raise DrkitError(f"drkit {' '.join(arguments)} exited with status {status}")

        return json.loads(text)

    def _environment(self) -> dict[str, str]:
        return {
            **os.environ,
            "XDG_STATE_HOME": str(self._directory / "state"),
            "XDG_CACHE_HOME": str(self._directory / "cache"),
            "XDG_CONFIG_HOME": str(self._directory / "config"),
            "HCLOUD_TOKEN": self._components.token,
            "HCLOUD_ENDPOINT": self._components.endpoint,
        }


def ignore_signals() -> None:
    """Ignore Ctrl-C and the like from now on. A closed terminal sends SIGHUP twice, and make repeats a SIGTERM."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _select(document: dict[str, Any], keys: tuple[str, ...]) -> dict[str, Any]:
    return {key: document[key] for key in keys}
