"""The stages of an acceptance run, and its record. After the cluster is built, it runs the commands of a user."""

from __future__ import annotations

import http.client
import json
import os
import platform
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Any

from drkit import __version__
from drkit.common import process, state
from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.redaction import mask_document, register_secret
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import NEW_CLUSTER, SshConfig
from drkit_lab.acceptance.build_cluster import DOCUMENTS, K3S_VERSION, BuiltCluster, build_cluster
from drkit_lab.acceptance.cluster_software import Components
from drkit_lab.acceptance.empty_project import RUN, AcceptanceProject, ServerOrder
from drkit_lab.storage_box_server import generate_ssh_key

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_SCENARIO = "worker-down"
_WINDOW_EXCEEDED = 20
"""The drill's exit code with Hetzner's default health check. It is a measurement, not a failure of drkit."""
_SITE_SECONDS = 300.0
_LOG_LINES = 200
_RESTORE_KEYS = ("verified", "rto_seconds", "critical_path", "warnings", "notes", "steps")


@dataclass(kw_only=True)
class Stage:
    """One part of the run. ``log`` has the last lines of its last drkit command if it failed."""

    name: str
    passed: bool = False
    seconds: float = 0.0
    error: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)


class AcceptanceRun:
    """One run in an empty project. ``directory`` gets its keys and vaults."""

    def __init__(self, parts: Components, order: ServerOrder, directory: Path, reporter: Reporter) -> None:
        self.stages: list[Stage] = []
        self._parts = parts
        self._order = order
        self._directory = directory
        self._reporter = reporter
        self._project = AcceptanceProject(register_secret(parts.token), parts.endpoint, reporter)
        self._ssh = SshConfig(user="root", key=directory / "key", known_hosts=directory / "known_hosts")
        self._log: deque[str] = deque(maxlen=_LOG_LINES)

    def execute(self) -> None:
        """Run the stages until one fails, and then empty the project, also after Ctrl-C. Signals cannot stop that."""
        try:
            self._test()
        finally:
            ignore_signals()
            with self._stage("remove everything") as stage:
                stage.details["left"] = left = self._project.clean()
                if left:
                    raise DrkitError(f"still in the project: {', '.join(left)}", "delete them in Hetzner's console")

    def _test(self) -> None:
        with self._stage("build the reference cluster"):
            generate_ssh_key(self._directory / "key", RUN)
            desired = self._project.plan(self._order, (self._directory / "key.pub").read_text())
            cluster = build_cluster(self._project.provider, desired, self._ssh, self._parts)
            before = _read_documents(cluster.balancer)
            self._write_config(cluster)
        with self._stage("back up and verify") as stage:
            stage.details["sources"] = [source["name"] for source in self._drkit("backup")["point"]["sources"]]
            self._drkit("verify")
        with self._stage(f"drill {_SCENARIO}") as stage:
            # A drill wants a dump that was restored in a test. That would need PostgreSQL 17 on this machine.
            suite = self._drkit("drill", "run", _SCENARIO, "--force", "backup-age", accepted=_WINDOW_EXCEEDED)
            (verdict,) = suite["verdicts"]
            stage.details |= _summarize_drill(verdict)
        with self._stage("delete the servers"):
            self._project.delete_servers()
        with self._stage("restore") as stage:
            report = self._drkit("restore", "--to", NEW_CLUSTER, "--no-adopt")
            stage.details |= {key: report[key] for key in _RESTORE_KEYS}
        with self._stage("compare the site's data") as stage:
            stage.details |= {"before": before, "after": _read_documents(cluster.balancer)}
            if stage.details["after"] != before or not report["verified"]:
                raise VerificationFailed("the restored data differs from the data before the backup")

    def record(self) -> dict[str, Any]:
        """Return what to attach to a bug report. Every secret of the run is masked."""
        document = {
            "passed": bool(self.stages) and all(stage.passed for stage in self.stages),
            "drkit": __version__,
            "machine": f"{platform.system()} {platform.machine()}, Python {platform.python_version()}",
            "ran_on": self._parts.description,
            "k3s": K3S_VERSION,
            **asdict(self._order),
            "stages": [asdict(stage) for stage in self.stages],
        }
        return dict(mask_document(document))

    @contextmanager
    def _stage(self, name: str) -> Iterator[Stage]:
        self.stages.append(stage := Stage(name=name))
        self._reporter.note(f"== {name}")
        self._log.clear()
        started = time.monotonic()
        try:
            yield stage
            stage.passed = True
        except BaseException as error:
            stage.error = error.message_with_hint if isinstance(error, DrkitError) else repr(error)
            stage.log = list(self._log)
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
                "servers": [{"name": cluster.server.name, "address": cluster.server.address}],
                "token": token,
            },
            "vaults": {name: {"url": f"vault-{name}", "passphrase": passphrase} for name in ("cluster", "databases")},
            "signing_key": {"file": "signing.key"},
            "health": [{"url": f"http://{cluster.balancer}/health"}],
            "drills": {"allow": [_SCENARIO], "provider": "hetzner", "token": token, "watchdog": "local"},
            "targets": {NEW_CLUSTER: {"provider": "hetzner", "token": token}},
        }
        state.write_durably(self._directory / "drkit.yaml", json.dumps(config, indent=2))

    def _drkit(self, *arguments: str, accepted: int = 0) -> Any:
        """Run a command, pass its progress on, and return its JSON output."""
        homes = {f"XDG_{kind}_HOME": str(self._directory / kind.lower()) for kind in ("STATE", "CACHE", "CONFIG")}
        env = {**os.environ, **homes, "HCLOUD_TOKEN": self._parts.token, "HCLOUD_ENDPOINT": self._parts.endpoint}
        argv = [*process.DRKIT_ARGV, *arguments, "--json", "--config", str(self._directory / "drkit.yaml")]
        with (self._directory / "output.json").open("w+b") as output:
            child = process.spawn(argv, env=env, stdout=output.fileno(), stderr=subprocess.PIPE)
            try:
                for line in child.stderr or ():
                    self._log.append(line.decode(errors="replace").rstrip())
                    sys.stderr.write(f"{self._log[-1]}\n")
                status = child.wait()
            finally:
                process.stop(child)
            output.seek(0)
            text = output.read().decode(errors="replace")
        if status not in {0, accepted}:
            self._log.extend(text.splitlines()[: _LOG_LINES // 2])
            raise DrkitError(f"drkit {' '.join(arguments)} exited with status {status}")
        return json.loads(text)


def ignore_signals() -> None:
    """Ignore Ctrl-C and the like from now on. A closed terminal sends SIGHUP twice, and make repeats a SIGTERM."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _summarize_drill(verdict: dict[str, Any]) -> dict[str, Any]:
    keys = ("probe", "session", "sent", "failed", "longest", "window")
    series = [{key: entry[key] for key in keys} for entry in verdict["series"]]
    return {"outcome": verdict["outcome"], "reasons": verdict["reasons"], "series": series}


def _read_documents(balancer: str) -> str:
    """Return the number of documents and their digest, as the site reports them through the load balancer."""

    def attempt() -> str:
        with closing(http.client.HTTPConnection(balancer, timeout=10)) as connection:
            try:
                connection.request("GET", "/documents")
                answer = connection.getresponse().read().decode(errors="replace").strip()
            except (OSError, http.client.HTTPException) as error:
                raise NotReady(repr(error)) from error
        if not answer.startswith(f"{DOCUMENTS}|"):
            raise NotReady(f"it answers {answer[:80]!r}")
        return answer

    return wait_for("the site", attempt, seconds=_SITE_SECONDS)
