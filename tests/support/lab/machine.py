"""A single lab node that runs k3s on its own network. A network namespace inside it acts as its peer."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path

from docker import DockerClient
from docker.models.containers import Container

from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit_lab import containers, generated_files, running
from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.lab.docker_containers import node_container
from tests.support.waiting import until

LABEL = "drkit-tests.faults"
NAME = "server-1"
PEER = "10.99.0.2"
PEER_PORT = 6443
SMALL_DISK = "/mnt/small"
SMALL_BYTES = 16 * 2**20
# Volumes below /sys/fs are not visible in other containers.
_SETUP = f"""
set -e
ip netns add peer
ip link add veth0 type veth peer name veth1 netns peer
ip addr add 10.99.0.1/24 dev veth0
ip link set veth0 up
ip netns exec peer ip addr add {PEER}/24 dev veth1
ip netns exec peer ip link set veth1 up
mkdir -p {SMALL_DISK}
mount -t tmpfs -o size={SMALL_BYTES} none {SMALL_DISK}
systemd-run --quiet --unit test-peer ip netns exec peer {NODE_PYTHON} -m http.server --bind {PEER} {PEER_PORT}
"""
# After a restart, the API server reports the earlier status before containerd and the kubelet run again.
_READY = """
systemctl is-active --quiet k3s && pgrep --exact containerd && pgrep --exact kubelet || exit 1
ready=$(k3s kubectl get nodes --output='jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}')
running=$(k3s kubectl get pods -A --field-selector=spec.nodeName=server-1,status.phase=Running -o name | wc -l)
[ "$ready" = True ] && [ "$running" -ge 2 ]
"""


@dataclass(frozen=True)
class Machine:
    """The container into which faults are injected.

    Attributes:
        node: SSH access to the container.
        gateway: the test host's address on the container's network.
    """

    container: Container
    node: Node
    address: str
    ssh: SshConfig
    gateway: str

    def sh(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script with ``docker exec``, which works during network faults."""
        argv = ["docker", "exec", str(self.container.name), "sh", "-c", script]
        return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)

    def succeeds(self, script: str) -> bool:
        return self.sh(script).returncode == 0

    def reaches_peer(self) -> bool:
        return self.succeeds(f"timeout 1 bash -c '</dev/tcp/{PEER}/{PEER_PORT}'")

    def list_leftovers(self) -> str:
        """Return the files, units and tables that drills left behind."""
        return self.sh(
            "ls /run/drkit-drill /var/lib/drkit-drill /mnt/small 2>/dev/null | grep drkit-drill-;"
            "ls /run/drkit-drill 2>/dev/null;"
            "systemctl list-units --all --plain --no-legend 'drkit-drill-*'; nft list tables | grep drkit_drill"
        ).stdout.strip()

    def wait_until_healthy(self) -> None:
        """Wait until k3s and its pods are running."""
        until(lambda: self.succeeds(_READY), seconds=240, every=1.0)


@contextmanager
def boot_machine(engine: DockerClient, image: str, directory: Path) -> Iterator[Machine]:
    """Run the machine for the duration of the block, after removing those of killed sessions."""
    for owner in containers.list_labs(engine, LABEL):
        if not Path("/proc", owner).exists():
            containers.remove_all(engine, owner, LABEL)
    pid = str(os.getpid())
    try:
        subnet = containers.create_network(engine, f"drkit-test-faults-{pid}", {LABEL: pid})
        yield _boot(image, directory, subnet)
    finally:
        containers.remove_all(engine, pid, LABEL)


def _boot(image: str, directory: Path, subnet: IPv4Network) -> Machine:
    pid = str(os.getpid())
    address = str(subnet[10])
    name = f"drkit-test-faults-{pid}"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / "key")], check=True)

    server = node_container(
        image,
        {LABEL: pid},
        name=name,
        hostname=NAME,
        network=name,
        address=address,
        disks={"var": "/var"},
    )
    config = f'{{"cluster-init": true, "node-ip": "{address}"}}'
    server.with_copy_into_container(directory / "key.pub", generated_files.AUTHORIZED_KEYS, 0o600)
    server.with_copy_into_container(config.encode(), "/etc/rancher/k3s/config.yaml")

    container = server.start().get_wrapped_container()

    (directory / "known_hosts").write_text(f"{address} {running.wait_for_ssh(container, address)}\n")
    ssh = SshConfig(user="root", key=directory / "key", known_hosts=directory / "known_hosts")
    booted = Machine(container, SshNode(NAME, address, ssh), address, ssh, str(subnet[1]))

    result = booted.sh(_SETUP + "systemctl enable --quiet k3s; systemctl start --no-block k3s")
    assert result.returncode == 0, result.stderr
    booted.wait_until_healthy()
    return booted
