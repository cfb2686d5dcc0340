"""The machines of a history, their faults, and the provider that has their power."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

from drkit_lab.hetzner_api.error_responses import FailedHost
from drkit_lab.k3s.standin import paths
from tests.histories.rig import forked_agent, kubelet
from tests.support import ROOT
from tests.support.hollow.hetzner_project import hollow_hetzner
from tests.support.hollow.host_programs import APT, install
from tests.support.hollow.servers import HollowNetwork, HollowServer, run_script
from tests.support.site import Site
from tests.support.waiting import until

DATABASE_ACCOUNT = "database:*:999:999::/tmp:/bin/sh\n"

_AGENT_UNIT = f"[Service]\nExecStart=env -i {sys.executable} -m {forked_agent.__name__}\n"
_UNITS = ("k3s", "k3s-agent")
_POLLS = 3000
_EVERYONE = {"0.0.0.0/0", "::/0"}


class Fault(StrEnum):
    OFF = "off"
    """The machine has no power. Its disk is intact."""
    CUT_OFF = "cut-off"
    """The machine has no network. Its pods run on."""
    FAILED_HOST = "failed-host"
    """The machine is off, and its provider can neither power it on nor off. Its disk is intact."""
    REINSTALLED = "reinstalled"
    """The machine answers, but has lost its files and k3s."""
    FAILING = "failing"
    """k3s fails at each start, until the machine is booted again. Its pods run on."""
    STOPPED = "stopped"
    """k3s is stopped. Its pods run on."""
    DAMAGED = "damaged"
    """The file of the datastore is overwritten. Its pods run on."""


@dataclass(kw_only=True, eq=False)
class Machine:
    """A server through all its boots."""

    id: str
    """Unlike its name, this is not handed on to a replacement."""
    server: HollowServer
    """The last boot."""
    fault: Fault | None = None
    is_off_by_story: bool = False
    """Whether the fault or the owner has cut the power, and not drkit."""

    @property
    def root(self) -> Path:
        return Path(f"/proc/{self.server.pid}/root")

    @property
    def addresses(self) -> list[str]:
        return [address for address in (self.server.address, self.server.private_address) if address]

    @property
    def answers(self) -> bool:
        return self.server.is_on and self.fault is not Fault.CUT_OFF

    @property
    def can_come_back(self) -> bool:
        return self.fault not in {None, Fault.REINSTALLED, Fault.DAMAGED}

    @property
    def is_server(self) -> bool:
        return (self.server.disk / paths.TLS.relative_to("/")).exists()

    @property
    def runs_k3s(self) -> bool:
        return self.answers and "active" in self.server.run(f"systemctl is-active {' '.join(_UNITS)} || true").split()

    def running_pods(self) -> dict[tuple[str, str], str]:
        """Return the name of a running pod by its namespace and its workload."""
        pods = {}

        with suppress(OSError):  # the machine is off, or loses its power just now
            for entrance in (self.root / kubelet.ENTRANCES.relative_to("/")).glob("*/*"):
                if self._is_alive(entrance):
                    workload, _, _suffix = entrance.name.partition("-")
                    pods[entrance.parent.name, workload] = entrance.name

        return pods if self.server.is_on else {}

    def _is_alive(self, entrance: Path) -> bool:
        """Return whether a container runs. Its entrance stays if it has ended while k3s was stopped."""
        with suppress(FileNotFoundError):
            pids = re.findall(r"--target=(\d+)", entrance.read_text())
            return any((self.root / "proc" / pid / "root").exists() for pid in pids)

        return False

    def run_in_pod(self, namespace: str, workload: str, script: str) -> bool:
        """Return whether a running pod of the workload has run the script to its end."""
        pod = self.running_pods().get((namespace, workload))
        if pod is None:
            return False

        argv = ["nsenter", f"--target={self.server.pid}", "--mount", "--pid"]
        argv += ["sh", str(kubelet.ENTRANCES / namespace / pod), "sh", "-ec", script]
        return subprocess.run(argv, capture_output=True, check=False).returncode == 0

    def set_links(self) -> None:
        """Connect the machine to its networks, unless it is cut off."""
        state = "down" if self.fault is Fault.CUT_OFF else "up"
        ports = ["port", "private"] if self.server.private_address else ["port"]

        if self.server.is_on:
            run_script("\n".join(f"ip link set {port}{self.server.pid} {state}" for port in ports))


class Provider:
    """Machines that the owner has set up. drkit reaches them only over SSH."""

    gives_drkit_power = False

    def __init__(self, network: HollowNetwork) -> None:
        self._network = network
        self.environment: dict[str, str] = {}
        """What drkit needs to use this provider."""
        self.machines: list[Machine] = []
        """Those that exist, oldest first."""
        self._count = 0

    def order(self, name: str) -> Machine:
        """Return a new machine on which k3s is installed, but has never run."""
        return self._add(self._network.boot(name))

    def open_ports(self) -> set[str]:
        """Return the ports that the provider's firewalls open to the entire internet."""
        return set()

    def strike(self, machine: Machine, fault: Fault) -> None:
        machine.fault = fault
        server = machine.server
        unit = "k3s" if machine.is_server else "k3s-agent"

        match fault:
            case Fault.OFF:
                self.power_off(machine)
            case Fault.FAILED_HOST:
                self._fail_host(machine)
            case Fault.CUT_OFF:
                machine.set_links()
            case Fault.REINSTALLED:
                server.run(f"k3s-killall.sh; systemctl disable --quiet {unit}")
                server.run("rm -rf /etc/rancher /var/lib/rancher /var/lib/kubelet /mnt/*")
            case Fault.STOPPED:
                server.run(f"systemctl stop {unit}")
            case Fault.FAILING:
                server.run(f"install -D /dev/stdin {_failure_drop_in(unit)}", "[Service]\nExecStartPre=/bin/false\n")
                server.run(f"systemctl daemon-reload; systemctl stop {unit}; systemctl start --no-block {unit}")
            case Fault.DAMAGED:
                _damage_datastore(server)

    def end_fault(self, machine: Machine) -> None:
        """Let a machine come back. One that drkit has powered off stays off, and k3s stays disabled."""
        machine.fault = None

        if not machine.server.is_on and machine.is_off_by_story:
            self.power_on(machine)
        elif machine.server.is_on:
            machine.set_links()
            machine.server.run(f"rm -f {' '.join(map(_failure_drop_in, _UNITS))}; systemctl daemon-reload")
            for unit in _UNITS:
                machine.server.run(
                    f"if systemctl is-enabled --quiet {unit}; then systemctl start --no-block {unit}; fi"
                )

    def power_off(self, machine: Machine) -> None:
        machine.server.lose()
        machine.is_off_by_story = True

    def power_on(self, machine: Machine) -> None:
        self._has_booted(machine, self._network.boot_again(machine.server))

    def destroy(self, machine: Machine) -> None:
        machine.server.lose()
        self.machines.remove(machine)

    def _fail_host(self, machine: Machine) -> None:
        self.power_off(machine)

    def _add(self, server: HollowServer) -> Machine:
        _install_stand_ins(server)

        self._count += 1
        machine = Machine(id=f"{server.name}#{self._count}", server=server)
        self.machines.append(machine)
        self._has_booted(machine, server)
        return machine

    def _has_booted(self, machine: Machine, server: HollowServer) -> None:
        machine.server = server
        machine.is_off_by_story = False
        machine.set_links()
        server.run("systemctl start forked-agent")


class Hetzner(Provider):
    """A project at the stand-in for Hetzner. drkit has its token, so it orders, powers and deletes machines too."""

    gives_drkit_power = True

    def __init__(self, network: HollowNetwork, home: Path, stack: ExitStack) -> None:
        super().__init__(network)
        self._by_number: dict[int, Machine] = {}

        owner = cast("Site", SimpleNamespace(path=home, environment=self.environment))
        self._project = stack.enter_context(hollow_hetzner(owner, network, lambda server: install(server, APT)))

        backend = self._project.backend
        self._start_server = backend.start
        self._remove_server = backend.remove
        stack.enter_context(patch.multiple(backend, start=self._start, remove=self._remove))

    def order(self, name: str) -> Machine:
        self._project.order_server(name)
        return self.machines[-1]

    def open_ports(self) -> set[str]:
        cloud = self._project.cloud
        firewalls = {firewall.id: firewall for firewall in cloud.firewalls.get_all()}

        ports = set()
        for server in cloud.servers.get_all():
            applied = [firewalls[item.firewall.id] for item in server.public_net.firewalls]
            rules = [rule for firewall in applied for rule in firewall.rules if rule.direction == "in"]

            ports |= {f"{rule.protocol} {rule.port}" for rule in rules if _EVERYONE.intersection(rule.source_ips)}
            if not applied and server.status == "running":
                ports.add(f"any port of {server.name}")

        return ports

    def power_off(self, machine: Machine) -> None:
        self._in_api(machine).power_off().wait_until_finished(max_retries=_POLLS)
        machine.is_off_by_story = True

    def power_on(self, machine: Machine) -> None:
        project = self._project.api.project

        if self._number_of(machine) in project.injected.failed_hosts:
            project.recover_host(self._number_of(machine))
        else:
            self._in_api(machine).power_on().wait_until_finished(max_retries=_POLLS)

    def destroy(self, machine: Machine) -> None:
        self._in_api(machine).delete().wait_until_finished(max_retries=_POLLS)

    def _fail_host(self, machine: Machine) -> None:
        self._project.api.project.fail_host(self._number_of(machine), FailedHost())
        machine.is_off_by_story = True

    def _number_of(self, machine: Machine) -> int:
        return next(number for number, known in self._by_number.items() if known is machine)

    def _in_api(self, machine: Machine) -> Any:
        """Return the server as ``hcloud`` has it, once drkit's actions on it have ended."""
        number = self._number_of(machine)
        servers = self._project.cloud.servers

        until(lambda: not servers.get_by_id(number).locked, every=0.2)
        return servers.get_by_id(number)

    def _start(self, number: int) -> None:
        if number in self._project.backend.running:
            return

        self._start_server(number)
        server = self._project.backend.servers[number]

        if number in self._by_number:
            self._has_booted(self._by_number[number], server)
        else:
            self._by_number[number] = self._add(server)

    def _remove(self, number: int) -> None:
        self._remove_server(number)
        if machine := self._by_number.pop(number, None):
            self.machines.remove(machine)


def _install_stand_ins(server: HollowServer) -> None:
    client = f"{sys.executable} -IS {ROOT}/tests/support/forked_borg/client.py {forked_agent.SOCKET}"
    programs = {
        "/usr/local/bin/k3s": f'#!/bin/sh\nexec {sys.executable} -m {kubelet.__name__} "$@"\n',
        "/usr/local/bin/k3s-killall.sh": kubelet.KILL_ALL_SCRIPT,
        forked_agent.PYTHON: f'#!/bin/sh\nLC_CTYPE=C.UTF-8 exec {client} /bin/false "$@"\n',
    }

    for path, text in programs.items():
        server.run(f"install /dev/stdin {path}", text)
    server.run("cat >>/etc/passwd", DATABASE_ACCOUNT)
    server.run("cat >/etc/systemd/system/forked-agent.service", _AGENT_UNIT)


def _failure_drop_in(unit: str) -> str:
    return f"/run/systemd/system/{unit}.service.d/failing.conf"


def _damage_datastore(server: HollowServer) -> None:
    """Return when k3s has failed on the damaged file."""
    server.run(f"""
        systemctl stop k3s
        for file in {paths.SQLITE} {paths.ETCD_MEMBER}/snap/db; do
            if [ -f $file ]; then yes garbage | head -c 5000 >$file; rm -f $file-wal $file-shm; fi
        done
        systemctl start --no-block k3s""")

    # kine does not exit, but keeps trying to open the file.
    has_failed = "journalctl --unit k3s --output=cat | grep -E 'not a database|invalid database|size too small' || true"
    until(lambda: server.run(has_failed), every=0.5)
