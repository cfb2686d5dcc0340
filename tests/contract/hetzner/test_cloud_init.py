"""The cloud-init configuration of new servers."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from typing import Any

import pytest
from ruamel.yaml import YAML

from drkit.target.providers.hetzner.cloud_volumes import Disk
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import KEY, RESTORE, create_old_cluster, requested_resources
from tests.support.hetzner.resources import create_first_server, find_resource

# A server with an empty /etc, whose private address arrives after the service has started, and without default route.
_BOOT = """
mount -t tmpfs none /etc
mkdir -p /etc/systemd/system
systemctl() { echo "systemctl $*"; }
eval "$1"
$(sed -n 's/^ExecStart=//p' /etc/systemd/system/drkit-default-route.service) &
until [ -s /etc/resolv.conf ]; do sleep 0.05; done
ip link add enp7s0 type veth peer name peer
ip link set peer up
ip link set enp7s0 up
ip address add 10.0.0.7/32 dev enp7s0
ip route add 10.0.0.1 dev enp7s0
until ip route | grep default; do sleep 0.05; done
cat /etc/resolv.conf
"""
_ISOLATED = ["unshare", "--net", "--mount", "--pid", "--kill-child"]


def user_data(machines: MemoryBackend) -> Any:
    """Return the cloud-config of the newest server."""
    return YAML(typ="safe").load(machines.specs[max(machines.specs)].user_data)


def without_ipv4(api: HetznerStandIn) -> dict[str, Any]:
    """Return the topology of a cluster whose first server has no public IPv4 address."""
    document = create_old_cluster(api)
    document["hetzner"]["servers"][0]["public_net"]["ipv4"] = None
    return document


def test_default_route_without_public_ipv4(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    """A server behind a NAT gateway gets route and resolvers once its address is there; other servers get neither."""
    desired = requested_resources(without_ipv4(api))
    gateway = find_resource(api, "servers", "k3s-w1")["private_net"][0]["ip"]
    find_resource(api, "networks", "k3s-net")["routes"] = [{"destination": "0.0.0.0/0", "gateway": gateway}]
    assert "no public IPv4" not in " ".join(provider.check(desired))
    create_first_server(provider, desired)
    (script,) = user_data(machines)["bootcmd"]
    provider.ensure_machine(desired, desired.servers[1].name)
    assert "bootcmd" not in user_data(machines)
    if subprocess.run([*_ISOLATED, "true"], check=False).returncode:
        pytest.skip("cannot create namespaces")
    output = subprocess.check_output([*_ISOLATED, "sh", "-ec", _BOOT, "sh", script], text=True, timeout=60)
    assert "systemctl enable" in output
    assert "default via 10.0.0.1 dev enp7s0" in output
    assert "nameserver 185.12.64.1" in output


@pytest.mark.parametrize("routes", [[], [{"destination": "0.0.0.0/0", "gateway": "10.0.0.250"}]])
def test_missing_nat_gateway_is_reported(api: HetznerStandIn, provider: HetznerProvider, routes: list[Any]) -> None:
    """The preflight warns if there is no default route, or no server behind it."""
    desired = requested_resources(without_ipv4(api))
    find_resource(api, "networks", "k3s-net")["routes"] = routes
    assert "k3s-mgr has no public IPv4" in " ".join(provider.check(desired))


def test_kube_hetzner_settings(api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend) -> None:
    """/var grows, swap is as large as before, and sshd listens on the port that drkit connects to."""
    document = create_old_cluster(api)
    document["hosts"] = {"k3s-mgr": {"swap": 2 << 30}}
    create_first_server(provider, requested_resources(document, ssh={"port": 2222}))
    config = user_data(machines)
    assert config["growpart"]["devices"] == ["/", "/var"]
    assert config["swap"]["size"] == 2 << 30
    assert config["write_files"][0]["content"] == "Port 2222\n"


def test_old_user_and_the_owners_settings_are_added(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    document = create_old_cluster(api)
    document["hosts"] = {"k3s-mgr": {"host": {"ssh_user": "admin"}}}
    own = {"runcmd": ["echo grüß"], "ssh_keys": {"ed25519_public": "of the old node"}}

    create_first_server(provider, replace(requested_resources(document, ssh={"port": 2222}), cloud_config=own))

    config = user_data(machines)
    (user,) = config["users"]
    restart_sshd, own_command = config["runcmd"]
    assert (user["name"], user["ssh_authorized_keys"]) == ("admin", [KEY])
    assert "2222" in restart_sshd
    assert own_command == "echo grüß"
    assert config["ssh_keys"]["ed25519_public"].startswith("ssh-ed25519 ")


def test_disk_is_created_once_and_removed_by_a_teardown(api: HetznerStandIn, provider: HetznerProvider) -> None:
    desired = requested_resources(create_old_cluster(api))
    server = create_first_server(provider, desired)

    devices = {provider.ensure_disk(desired, server.name, Disk("/var/longhorn", 100, "xfs")) for _ in range(2)}

    (volume,) = api.project.resources["volumes"].values()
    assert devices == {f"/dev/disk/by-id/scsi-0HC_Volume_{volume['id']}"}
    assert (volume["size"], volume["format"]) == (100, "xfs")
    assert volume["server"] == find_resource(api, "servers", server.name)["id"]

    provider.destroy(RESTORE)
    assert not api.project.resources["volumes"]
