"""The environment for runbook commands: a lab with the sample workload."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import running
from drkit_lab.generated_files import HCLOUD_TOKEN, TARGET, locate_lab_files
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.rehearse import destroy_nodes
from drkit_lab.topology import ContainerRole, LabTopology
from tests.support.lab.lab_commands import LabUser, kubectl
from tests.support.lab.lost_cluster import SPARES, request_document, spare_machines
from tests.support.runbooks import Block, pages
from tests.support.site import DRKIT, CommandResult
from tests.support.waiting import until

TIME_PLACEHOLDER = "<time>"
"""The runbooks' placeholder for the last known good time."""
_SECONDS = 900.0
_PAGES = pages()


@dataclass
class RunbookLab:
    """A lab and its owner's shell.

    Attributes:
        directory: the directory of ``drkit.yaml``.
        documents: the application's documents, by key.
        last_good_time: the value of ``TIME_PLACEHOLDER``, in ISO 8601 and UTC.
        point: the value of ``$POINT``.
    """

    user: LabUser
    lab: dict[str, Any]
    topology: LabTopology
    engine: DockerClient
    api: HetznerStandIn
    directory: Path
    documents: dict[str, str] = field(default_factory=dict)
    last_good_time: str = TIME_PLACEHOLDER
    point: str = ""

    @property
    def host(self) -> str:
        """The application's host name."""
        return f"docfast.{self.topology.zone}"

    @property
    def config(self) -> Path:
        return self.directory / "drkit.yaml"

    def env(self) -> dict[str, str]:
        """Return the owner's environment, with ``drkit`` and ``kubectl`` on the path."""
        programs = f"{self.directory / 'bin'}:{Path(DRKIT).parent}:{os.environ['PATH']}"
        return {**self.user.env(), "PATH": programs, "HCLOUD_ENDPOINT": self.api.endpoint, "POINT": self.point}

    def prepare(self) -> None:
        """Put ``kubectl`` on the path, and the target ``here`` into the configuration."""
        (self.directory / "bin").mkdir(exist_ok=True)
        program = self.directory / "bin/kubectl"
        container = next(node["container"] for node in self.lab["nodes"] if node["name"] == "server-1")
        program.write_text(f'#!/bin/sh\nexec docker exec {container} k3s kubectl "$@"\n')
        program.chmod(0o755)
        address = next(node["address"] for node in self.lab["nodes"] if node["name"] == "server-1")
        self.configure_target("here", {"server-1": address}, {}, "known_hosts")

    def configure_target(
        self, name: str, servers: dict[str, str], agents: dict[str, str], known_hosts: str, jump: str = ""
    ) -> None:
        """Add or replace an SSH target in the configuration."""

        def hosts(addresses: dict[str, str]) -> list[dict[str, str]]:
            return [{"name": host, "address": address} for host, address in addresses.items()]

        ssh = {"user": "root", "key": self.lab["ssh"]["key"], "known_hosts": known_hosts}
        if jump:
            ssh["jump"] = jump
        line = {"provider": "ssh", "servers": hosts(servers), "agents": hosts(agents), "ssh": ssh}

        lines = [text for text in self.config.read_text().splitlines() if not text.startswith(f"  {name}: ")]
        lines.insert(lines.index("targets:") + 1, f"  {name}: {json.dumps(line)}")
        self.config.write_text("\n".join([*lines, ""]))

    def shell(self, text: str) -> subprocess.Popen[str]:
        """Start a shell script that stops at the first failure."""
        return subprocess.Popen(
            ["env", "--default-signal=INT", "bash", "-euo", "pipefail", "-c", text],
            cwd=self.directory,
            env=self.env(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def blocks(self, page: str) -> list[Block]:
        """Return the command blocks of a runbook with their placeholders filled in."""
        replacements = {
            TIME_PLACEHOLDER: self.last_good_time,
            "drkit undo": f"drkit undo --confirm {self.lab['name']}",  # there is no terminal
            "drkit restore ": "drkit restore --no-protect ",  # all runbooks start from the same backups
            "--no-protect teardown": f"teardown --confirm {self.lab['name']}",
            "~/.config": "$XDG_CONFIG_HOME",
        }
        blocks = _PAGES[page].blocks
        for old, new in replacements.items():
            blocks = [replace(block, text=block.text.replace(old, new)) for block in blocks]
        return blocks

    def run_runbook(self, page: str) -> list[CommandResult]:
        return [self.run_block(block) for block in self.blocks(page)]

    def run_block(self, block: Block) -> CommandResult:
        """Run a command block and assert the exit status that the runbook documents."""
        result = finish(self.shell(block.text))
        assert result.status == block.status, (
            f"{block.text}{result.status}, not {block.status}\n{result.out}\n{result.err}"
        )
        return result

    def kill_during_step(self, block: Block, step: str, target: str = TARGET) -> None:
        """Run a command block and send SIGKILL once the restore has started ``step``."""
        offsets = self._journal_sizes(target)
        child = self.shell(block.text)
        until(lambda: self._has_started(step, target, offsets) or child.poll() is not None, _SECONDS, 0.05)
        assert child.poll() is None, finish(child)
        os.killpg(child.pid, signal.SIGKILL)
        child.communicate()

    def _journal_sizes(self, target: str) -> dict[Path, int]:
        paths = (self.user.home / "state/drkit/restores" / target).glob("*.jsonl")
        return {path: path.stat().st_size for path in paths}

    def _has_started(self, step: str, target: str, offsets: dict[Path, int]) -> bool:
        appended = "".join(
            path.read_text(errors="replace")[offsets.get(path, 0) :] for path in self._journal_sizes(target)
        )
        return f'"step":"{step}","status":"started"' in appended

    def write_documents(self, count: int) -> None:
        address = self.lab["load_balancer"]["address"]
        for number in range(count):
            key = uuid.uuid4().hex
            text = f"document {number}"
            until(lambda key=key, text=text: request_document(address, self.host, key, text).strip() == key, 60, 0.5)  # type: ignore[misc]
            self.documents[key] = text

    def serves_all_documents(self, address: str = "") -> bool:
        """Return whether all documents are served at ``address``, by default the load balancer."""
        endpoint = address or self.lab["load_balancer"]["address"]
        return all(request_document(endpoint, self.host, key) == f"{text}\n" for key, text in self.documents.items())

    def kubectl(self, *words: str, stdin: str | None = None) -> str:
        """Run a kubectl command that must succeed on the lab's original server."""
        result = kubectl(self.lab, *words, stdin=stdin)
        assert result.status == 0, result.err
        return result.out

    def backup(self, *options: str, status: int = 0) -> dict[str, Any]:
        """Run a backup and return its recovery point."""
        point: dict[str, Any] = self.drkit(f"backup {' '.join(options)}", status=status)["point"]
        return point

    def drkit(self, arguments: str, *, status: int = 0) -> Any:
        """Run a command with ``--json``, assert its exit status, and return its document."""
        result = finish(self.shell(f"drkit {arguments} --json"))
        assert result.status == status, f"{result.status}\n{result.out}\n{result.err}"
        return result.json()

    def destroy_nodes(self) -> None:
        """Destroy every node with its disks. The API must know, or it would report the servers as running."""
        destroy_nodes(self.engine, self.topology, self.api)

    def dns_records(self) -> dict[str, tuple[str, ...]]:
        dns = self.engine.containers.get(self.topology.first(ContainerRole.DNS).name)
        return {name: tuple(values) for name, values in running.read_dns(dns).records.items()}

    @contextmanager
    def spare_target(self, *, jump_host: str = "") -> Iterator[dict[str, str]]:
        """Create machines as the target ``spare``, optionally behind a jump host."""
        names = (*SPARES, jump_host) if jump_host else SPARES
        hosts = self.directory / "spare_hosts"
        with spare_machines(self.engine, self.topology, self.lab, hosts, names) as addresses:
            by_name = dict(zip(names, addresses, strict=True))
            server, agent = SPARES
            jump = f"root@{by_name[jump_host]}" if jump_host else ""
            self.configure_target("spare", {server: by_name[server]}, {agent: by_name[agent]}, hosts.name, jump)
            yield by_name


@contextmanager
def open_runbook_lab(
    user: LabUser, engine: DockerClient, lab: dict[str, Any], images: Path | None = None
) -> Iterator[RunbookLab]:
    """Serve a running lab as a Hetzner project, whose new machines get ``images``, and prepare its owner's shell."""
    name = lab["name"]

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(user.home / "state"))
        directory = locate_lab_files(name).directory
        token = (directory / HCLOUD_TOKEN).read_text().strip()

        with serve_lab_api(engine, name, token, PlainReporter(), images) as api:
            runbook_lab = RunbookLab(user, lab, running.require_lab(engine, name), engine, api, directory)
            runbook_lab.prepare()
            yield runbook_lab


def finish(child: subprocess.Popen[str]) -> CommandResult:
    """Wait for a started command."""
    try:
        out, err = child.communicate(timeout=_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        out, err = child.communicate()
        raise AssertionError(f"did not end within {_SECONDS} s\n{out}\n{err}") from None
    return CommandResult(child.returncode, out, err)
