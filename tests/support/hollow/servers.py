"""Boot hollow servers on a network that has no connection to this machine's."""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.cluster.nodes.runtime import DIRECTORIES
from drkit_lab import packages
from drkit_lab.k3s.standin import paths
from drkit_lab.k3s.standin_build import KINE_MODULE, UNITS, compile_module
from tests.support import ROOT
from tests.support.node_runtime import shared_runtime
from tests.support.waiting import until

_SUBNET = IPv4Network("10.9.0.0/24")
_GATEWAY = _SUBNET[1]
OWNER_ADDRESS = str(_GATEWAY)
SWITCH = "switch"
"""The bridge that stands for the internet. The servers' interfaces ``eth0`` are connected to it."""
_CLONE_NEWNET = 0x40000000  # <sched.h>; the module os has it since Python 3.12
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SYSTEMD = "/lib/systemd"
_FILES_OF_THIS_MACHINE = ("/etc/alternatives", "/etc/ld.so.cache", "/etc/os-release", "/bin", "/sbin", "/lib", "/lib64")

_FILES = {
    "etc/passwd": "root:*:0:0::/root:/bin/sh\nsshd:*:100:100::/run/sshd:/bin/false\n",
    "etc/group": "root:*:0:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/machine-id": "",
    "etc/ssh/sshd_config": "Include sshd_config.d/*.conf\nUsePAM no\nStrictModes no\nPasswordAuthentication no\n",
    "units/sysinit.target": "[Unit]\nWants=systemd-journald.service\nAfter=systemd-journald.service\n",
    "units/basic.target": "[Unit]\n",
    "units/multi-user.target": "[Unit]\nWants=ssh.service\n",
    "units/ssh.service": (
        "[Service]\nRuntimeDirectory=sshd\nExecStart=/usr/sbin/sshd -D -e\nExecReload=kill -HUP $MAINPID\n"
    ),
    "units/systemd-journald.service": (
        "[Unit]\nDefaultDependencies=no\n"
        f"[Service]\nType=notify\nStandardOutput=null\nExecStart={_SYSTEMD}/systemd-journald\n"
    ),
    "usr/local/bin/k3s": f'#!/bin/sh\nexec {sys.executable} -m tests.support.hollow.node_agent "$@"\n',
}
"""A server sees none of this machine's units, so its systemd starts nothing else."""


@dataclass(frozen=True)
class HollowServer:
    """A running server. ``pid`` is that of its systemd, as this machine sees it."""

    name: str
    address: str
    pid: int
    _sandbox: subprocess.Popen[bytes]
    disk: Path
    """Has the server's files, also while it is off. Those below ``/mnt`` are in ``data_disk``."""
    data_disk: Path
    _cgroup: Path
    private_address: str = ""
    """Only a Hetzner server in a private network has one."""

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script that must succeed, and return its output."""
        return run_script(
            script, stdin, prefix=("nsenter", f"--target={self.pid}", "--mount", "--net", "--pid", "--uts")
        )

    def start_k3s(self, config: dict[str, Any], unit: str = "k3s") -> None:
        """Write the ``config.yaml`` of k3s, and return when the unit has started."""
        self.run(f"install -D -m 600 /dev/stdin {paths.CONFIG}", json.dumps(config))
        self.run(f"systemctl enable --quiet --now {unit} || {{ journalctl --unit {unit} >&2; exit 1; }}")

    def kubeconfig(self) -> str:
        """Return the administrator's kubeconfig, for use on another machine."""
        return self.run(f"cat {paths.KUBECONFIG}").replace("127.0.0.1", self.address)

    def objects(self, arguments: str) -> dict[str, Any]:
        """Return what ``kubectl get`` lists, by name."""
        listing = json.loads(self.run(f"k3s kubectl get --output=json {arguments}"))

        return {item["metadata"]["name"]: item for item in listing["items"]}

    def apply(self, *objects: dict[str, Any]) -> None:
        listing = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.run("k3s kubectl apply --validate=false --filename=-", json.dumps(listing))

    @property
    def is_on(self) -> bool:
        return self._sandbox.poll() is None

    def lose(self) -> None:
        """Cut the power."""
        self._sandbox.kill()
        self._sandbox.wait()

        # Its network outlives it while connections are closing, and would refuse new ones as a running machine does.
        run_script(f"ip link delete port{self.pid} || true; ip link delete private{self.pid} || true")


class HollowNetwork:
    """Boots servers that accept the SSH key in ``home``, and adds their host keys to its ``known_hosts``."""

    def __init__(self, home: Path, programs: dict[str, Path], runtime: Path, clean_up: ExitStack) -> None:
        self._ssh = home / ".ssh"
        self._programs = programs
        self._runtime = runtime
        self._clean_up = clean_up
        self._addresses = (address for address in _SUBNET.hosts() if address != _GATEWAY)

        self._ssh.mkdir()
        _generate_key(self._ssh / "id_ed25519")

    def reserve_address(self) -> str:
        return str(next(self._addresses))

    def add_kine(self) -> None:
        """Let the servers that boot from now on run k3s with SQLite. The first call compiles kine, for minutes."""
        self._programs |= compile_module(KINE_MODULE, lambda _message: None)

    def boot(self, name: str, address: str = "") -> HollowServer:
        """Return a server on which k3s is installed, but has never run."""
        address = address or self.reserve_address()
        disk = Path(self._clean_up.enter_context(tempfile.TemporaryDirectory()))
        self._write_disk(disk, address)

        # The first disk may be in memory, where drkit expects no application's data.
        data_disk = Path(self._clean_up.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))

        cgroup = self._clean_up.enter_context(_own_cgroup())
        argv = self._boot_command(name, disk, data_disk, cgroup)
        sandbox, pid = self._start_systemd(argv)

        return self._connect(HollowServer(name, address, pid, sandbox, disk, data_disk, cgroup))

    def boot_again(self, server: HollowServer) -> HollowServer:
        """Power on a server that is off. It has its disks and its address."""
        _reset_cgroup(server._cgroup)
        sandbox, pid = self._start_systemd(cast("list[str]", server._sandbox.args))

        return self._connect(replace(server, pid=pid, _sandbox=sandbox))

    def _start_systemd(self, argv: list[str]) -> tuple[subprocess.Popen[bytes], int]:
        sandbox = subprocess.Popen(argv, stdout=subprocess.PIPE, env={"PATH": _PATH})
        assert sandbox.stdout is not None
        self._clean_up.callback(sandbox.stdout.close)

        return sandbox, json.loads(sandbox.stdout.readline())["child-pid"]

    def _connect(self, server: HollowServer) -> HollowServer:
        self._clean_up.callback(server.lose)

        _plug_in(server)
        until(lambda: _listens_for_ssh(server), every=0.1)

        return server

    def _write_disk(self, disk: Path, address: str) -> None:
        for name, text in _FILES.items():
            (disk / name).parent.mkdir(parents=True, exist_ok=True)
            (disk / name).write_text(text)
        (disk / "usr/local/bin/k3s").chmod(0o755)
        shutil.copytree(UNITS, disk / "etc/systemd/system")

        for name in ("root/.ssh", "var/log", "var/tmp", "tmp"):
            (disk / name).mkdir(parents=True)
        shutil.copy(self._ssh / "id_ed25519.pub", disk / "root/.ssh/authorized_keys")

        host_key = _generate_key(disk / "etc/ssh/ssh_host_ed25519_key")
        with (self._ssh / "known_hosts").open("a") as known_hosts:
            known_hosts.write(f"{address} {host_key}")

    def _boot_command(self, name: str, disk: Path, data_disk: Path, cgroup: Path) -> list[str]:
        """Return the command that starts systemd as systemd.io/CONTAINER_INTERFACE describes."""
        argv = ["sh", "-c", f'echo $$ >{cgroup}/cgroup.procs && exec "$@" 3>&1 >&2', "sh"]
        argv += ["bwrap", "--die-with-parent", "--json-status-fd", "3", "--as-pid-1", "--hostname", name]
        argv += [f"--unshare-{namespace}" for namespace in ("pid", "net", "uts", "ipc", "cgroup")]
        argv += ["--setenv", "container", "bwrap"]

        argv += ["--bind", str(disk), "/", "--ro-bind", "/usr", "/usr", "--bind", f"{disk}/usr/local", "/usr/local"]
        argv += ["--bind", str(data_disk), "/mnt"]
        for shared in (*_FILES_OF_THIS_MACHINE, str(ROOT), sys.prefix):
            argv += ["--ro-bind-try", shared, shared]
        if sys.base_prefix != "/usr":
            argv += ["--ro-bind", sys.base_prefix, sys.base_prefix]
        argv += ["--bind", str(self._runtime.parent), DIRECTORIES[0]]
        for program, path in self._programs.items():
            argv += ["--ro-bind", str(path), paths.program(program)]

        for systemd in (_SYSTEMD, f"/usr{_SYSTEMD}"):
            argv += ["--ro-bind", f"{disk}/units", f"{systemd}/system", "--tmpfs", f"{systemd}/system-generators"]

        argv += ["--dev", "/dev", "--tmpfs", "/run", "--proc", "/proc", "--ro-bind", "/proc/sys", "/proc/sys"]
        argv += ["--ro-bind", "/sys", "/sys", "--bind", str(cgroup), "/sys/fs/cgroup"]

        return [*argv, f"{_SYSTEMD}/systemd", "--unit=multi-user.target"]


@contextmanager
def hollow_network(home: Path) -> Iterator[HollowNetwork]:
    """Move this thread to a new network, with the threads and processes that it starts. Skip the test without root."""
    if os.geteuid() != 0:
        pytest.skip("only root can boot hollow servers")

    programs = {**packages.ensure_kubernetes(), **packages.ensure_etcd()}
    runtime = shared_runtime()

    with _own_network_namespace(), ExitStack() as clean_up:
        run_script(f"""
            ip link set lo up
            ip link add {SWITCH} up address 02:00:00:00:00:01 type bridge
            ip address add {_GATEWAY}/{_SUBNET.prefixlen} dev {SWITCH}""")

        yield HollowNetwork(home, programs, runtime, clean_up)


@contextmanager
def _own_network_namespace() -> Iterator[None]:
    libc = ctypes.CDLL(None, use_errno=True)

    with Path("/proc/thread-self/ns/net").open("rb") as original:
        assert libc.unshare(_CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            yield
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())


@contextmanager
def _own_cgroup() -> Iterator[Path]:
    hierarchy = run_script("findmnt --types cgroup2 --first-only --noheadings --output TARGET").strip()
    cgroup = Path(tempfile.mkdtemp(prefix="drkit-test-", dir=hierarchy))

    try:
        yield cgroup
    finally:
        until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        run_script(f"find {cgroup} -depth -type d -delete")


def _reset_cgroup(cgroup: Path) -> None:
    """Wait for the processes of the last boot, and remove what their systemd has set up."""
    until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), every=0.1)
    run_script(f"find {cgroup} -mindepth 1 -depth -type d -delete")

    for controller in (cgroup / "cgroup.subtree_control").read_text().split():
        (cgroup / "cgroup.subtree_control").write_text(f"-{controller}")


def _plug_in(server: HollowServer) -> None:
    run_script(f"ip link add port{server.pid} up master {SWITCH} type veth peer name eth0 netns {server.pid}")

    # After another boot, the neighbors' ARP caches have the address of the earlier interface.
    configure = f"""
        echo 1 >/proc/sys/net/ipv4/conf/all/arp_notify
        ip address add {server.address}/{_SUBNET.prefixlen} dev eth0
        ip link set eth0 up
        ip route add default via {_GATEWAY}"""
    run_script(configure, prefix=("nsenter", f"--target={server.pid}", "--net"))


def _listens_for_ssh(server: HollowServer) -> bool:
    """Look from inside, because a firewall may keep the owner out."""
    return bool(run_script("ss -Hltn sport = 22", prefix=("nsenter", f"--target={server.pid}", "--net")))


def _generate_key(path: Path) -> str:
    """Write an SSH key pair, and return the public key's line."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)

    return path.with_suffix(".pub").read_text()


def run_script(script: str, stdin: str = "", prefix: tuple[str, ...] = ()) -> str:
    """Run a shell script that must succeed in the network of this thread, and return its output."""
    argv = [*prefix, "sh", "-ec", script]
    result = subprocess.run(argv, input=stdin, env={"PATH": _PATH}, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{script}\n{result.stderr}"

    return result.stdout
