"""The lab's DNS server and load balancer, as clients see them."""

from __future__ import annotations

import http.client
from typing import Any

from docker import DockerClient

from drkit_lab import containers, routing_config, running
from drkit_lab.topology import ContainerRole, LabTopology


def resolve_name(lab: dict[str, Any], name: str) -> str:
    """Query the lab's DNS server over the network."""
    return routing_config.resolve_ipv4(name, lab["dns"]["address"])


def fetch_page(lab: dict[str, Any], path: str = "/") -> str:
    """Return the response from port 80 of the load balancer, or the error text."""
    connection = http.client.HTTPConnection(lab["load_balancer"]["address"], 80, timeout=5)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    except OSError as error:
        return str(error)
    finally:
        connection.close()


def lab_inventory(engine: DockerClient, topology: LabTopology) -> dict[str, Any]:
    """Return the lab's containers, volumes, load balancer targets and DNS records."""
    haproxy = engine.containers.get(topology.first(ContainerRole.BALANCER).name)
    dns = engine.containers.get(topology.first(ContainerRole.DNS).name)
    volumes = engine.volumes.list(filters={"label": f"dev.drkit.lab={topology.spec.name}"})
    return {
        "containers": containers.container_states(engine, topology.spec.name),
        "volumes": sorted(volume.name for volume in volumes),
        "targets": sorted(running.read_balancer(haproxy).targets.values()),
        "records": dict(running.read_dns(dns).records),
    }
