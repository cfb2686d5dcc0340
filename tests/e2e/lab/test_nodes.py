"""The lab's nodes, DNS server and load balancer."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from docker.models.containers import Container

from drkit_lab import containers, docker_engine, routing_config
from drkit_lab.generated_files import ContainerFile
from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, ssh
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
PORT = 18080


def test_lab_key_logs_in_to_every_node_as_root(lab: Lab) -> None:
    for node in lab["nodes"]:
        result = ssh(lab, node["name"], "hostname; id -u; systemctl is-active ssh")
        assert result.out.split() == [node["name"], "0", "active"]


def test_lab_hosts_resolve_by_short_and_full_name(lab: Lab) -> None:
    for name in ("box", f"balancer.{lab['dns']['zone']}", f"agent-2.{lab['dns']['zone']}"):
        result = ssh(lab, "agent-1", "getent", "hosts", name)
        assert result.status == 0, name
    assert lab["load_balancer"]["address"] in ssh(lab, "agent-1", "getent hosts balancer").out


def test_node_keeps_its_files_host_key_and_units_across_a_power_cut(lab: Lab, docker_engine: DockerClient) -> None:
    container = docker_engine.containers.get(f"drkit-lab-{lab['name']}-agent-2")
    assert ssh(lab, "agent-2", "echo kept >/var/lib/kept && sync").status == 0
    container.kill()
    container.start()
    until(lambda: ssh(lab, "agent-2", "systemctl is-system-running --wait").out.strip() == "running")
    # A hierarchy for each controller on cgroup v1, one for all on v2.
    writable = "cd /sys/fs/cgroup && if [ -d pids ]; then cd pids; fi && mkdir probe && rmdir probe"
    script = "cat /var/lib/kept && rm /var/lib/kept && test -p /dev/kmsg && systemctl is-active lab-boot"
    after = ssh(lab, "agent-2", f"{script} && {writable}")
    assert after.status == 0, after.err
    assert after.out.split() == ["kept", "active"]


def test_node_cannot_change_the_kernel_settings_of_its_host(lab: Lab) -> None:
    panic = Path("/proc/sys/kernel/panic").read_text()
    ssh(lab, "agent-1", "sysctl -w kernel.panic=77")
    assert Path("/proc/sys/kernel/panic").read_text() == panic
    assert ssh(lab, "agent-1", "sysctl -w vm.swappiness=77").status != 0
    assert ssh(lab, "agent-1", "sysctl -w net.ipv4.ip_forward=1").status == 0
    ssh(lab, "agent-1", "sysctl -w kernel.panic=10")


@pytest.fixture
def balancer_container(lab: Lab, docker_engine: DockerClient) -> Iterator[Container]:
    """Yield the load balancer, and restore its configuration afterwards."""
    container = docker_engine.containers.get(f"drkit-lab-{lab['name']}-balancer")
    original = containers.read_file(container, "/etc/haproxy/haproxy.cfg")
    yield container
    configure(container, original)


def configure(container: Container, text: str) -> None:
    """Replace the load balancer's configuration and reload it."""
    containers.write_files(container, [ContainerFile("/etc/haproxy/haproxy.cfg", text)])
    container.kill("SIGUSR2")


def is_up(container: Container) -> bool:
    """Return whether the load balancer considers the test's target healthy."""
    script = f"echo show stat | socat - {routing_config.HAPROXY_SOCKET} | grep ^port-{PORT},agent-1, | cut -d, -f18"
    return docker_engine.exec_in(container, "sh", "-c", script)[1].strip() == "UP"


def test_health_checks_remove_and_restore_a_target_with_hetzner_timing(lab: Lab, balancer_container: Container) -> None:
    address = next(node["address"] for node in lab["nodes"] if node["name"] == "agent-1")
    check = routing_config.HaproxyCheck(interval=3, timeout=1, retries=2)
    service = routing_config.HaproxyService(PORT, PORT, check)
    ssh(lab, "agent-1", f"systemd-run --unit=lab-test {NODE_PYTHON} -m http.server {PORT}")

    try:
        configure(balancer_container, routing_config.render_haproxy_config([service], {"agent-1": address}))
        until(lambda: is_up(balancer_container))
        until(lambda: containers.is_listening(lab["load_balancer"]["address"], PORT))

        blocked_at = time.monotonic()
        ssh(lab, "agent-1", f"iptables -I INPUT -p tcp --dport {PORT} -j DROP")
        until(lambda: not is_up(balancer_container))
        removed_at = time.monotonic()
        # At best the first failing check begins at once and the second an interval later; each waits for its time-out.
        earliest = check.interval * (check.retries - 1) + check.timeout
        assert earliest - 1 <= removed_at - blocked_at <= earliest + check.interval + 2

        ssh(lab, "agent-1", f"iptables -D INPUT -p tcp --dport {PORT} -j DROP")
        unblocked_at = time.monotonic()
        until(lambda: is_up(balancer_container))
        assert time.monotonic() - unblocked_at >= check.interval * (check.retries - 1) - 1
    finally:
        ssh(lab, "agent-1", f"iptables -D INPUT -p tcp --dport {PORT} -j DROP; systemctl stop lab-test")


def test_second_up_is_quick_and_restarts_nothing(lab: Lab, lab_user: LabUser, docker_engine: DockerClient) -> None:
    nodes = [docker_engine.containers.get(node["container"]) for node in lab["nodes"]]
    before = [(container.id, container.attrs["State"]["StartedAt"]) for container in nodes]
    started = time.monotonic()
    second_status = lab_user.run("up", "--json", name=lab["name"]).json()
    assert time.monotonic() - started < 90
    for container in nodes:
        container.reload()
    assert [(container.id, container.attrs["State"]["StartedAt"]) for container in nodes] == before
    assert second_status["nodes"] == lab["nodes"]
