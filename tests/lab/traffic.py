"""The lab's DNS server and load balancer, as clients see them."""

from __future__ import annotations

import http.client
from typing import TYPE_CHECKING, Any

from drkit.lab import containers, resolve, traffic
from drkit.lab.topology import Role

if TYPE_CHECKING:
    from docker import DockerClient

    from drkit.lab.topology import Topology


def resolved(small: dict[str, Any], name: str) -> str:
    """Query the lab's DNS server over the network."""
    return resolve.address_of(name, small["dns"]["address"])


def page(small: dict[str, Any], path: str = "/") -> str:
    """Return the response from port 80 of the load balancer, or the error text."""
    connection = http.client.HTTPConnection(small["load_balancer"]["address"], 80, timeout=5)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    except OSError as error:
        return str(error)
    finally:
        connection.close()


def everything(engine: DockerClient, topology: Topology) -> dict[str, Any]:
    """Return the lab's containers, volumes, load balancer targets and DNS records."""
    haproxy = engine.containers.get(topology.the(Role.BALANCER).name)
    dns = engine.containers.get(topology.the(Role.DNS).name)
    volumes = engine.volumes.list(filters={"label": f"dev.drkit.lab={topology.spec.name}"})
    return {
        "containers": containers.states(engine, topology.spec.name),
        "volumes": sorted(volume.name for volume in volumes),
        "targets": sorted(traffic.setting(haproxy).targets.values()),
        "records": dict(traffic.answers(dns).records),
    }
