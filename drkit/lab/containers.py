"""Creation, inspection and removal of a lab's containers, network and volumes."""

from __future__ import annotations

import io
import json
import socket
import tarfile
import time
from contextlib import contextmanager
from http import HTTPStatus
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING

from docker.errors import APIError, NotFound
from docker.types import IPAMConfig, IPAMPool

from drkit import process
from drkit.errors import DrkitError
from drkit.lab.engine import LABEL
from drkit.lab.spec import Datastore, LabSpec
from drkit.lab.subnet import choose
from drkit.lab.topology import DISK_VARIABLE, Role, Topology, full_name, topology

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    import docker.models.containers
    import docker.models.networks
    from docker import DockerClient

    from drkit.lab.placed import Placed
    from drkit.lab.topology import Container

SPEC_LABEL = f"{LABEL}.spec"
DIRECTORY_LABEL = f"{LABEL}.directory"

_ROUTES = Path("/proc/net/route")
_POLL_SECONDS = 0.1
_BLOCK = 1024 * 1024
_REMOVAL_SECONDS = 120.0
ASK_SECONDS = 0.5
"""Interval for polling a cluster. Each query costs a large fraction of a CPU second."""


def labs(engine: DockerClient, label: str = LABEL) -> list[str]:
    """Return the names of all labs that have a container, network or volume on this host."""
    label_sets = [item.labels for item in engine.containers.list(all=True, filters={"label": label}, ignore_removed=True)]
    label_sets += [item.attrs["Labels"] for item in engine.networks.list(filters={"label": label})]
    label_sets += [item.attrs["Labels"] for item in engine.volumes.list(filters={"label": label})]
    return sorted({labels[label] for labels in label_sets})


def find(engine: DockerClient, lab: str) -> Topology | None:
    """Return the topology recorded on a lab's network, or None. Its containers may be missing."""
    network = find_network(engine, lab)
    if network is None:
        return None
    recorded = json.loads(network.attrs["Labels"][SPEC_LABEL])
    spec = LabSpec(
        lab,
        recorded["servers"],
        recorded["agents"],
        Datastore(recorded["datastore"]),
        recorded.get("k3s", ""),
        recorded.get("memory", 0),
        recorded.get("disk", 0),
    )
    return topology(spec, IPv4Network(network.attrs["IPAM"]["Config"][0]["Subnet"]))


def find_network(engine: DockerClient, lab: str) -> docker.models.networks.Network | None:
    """Return a lab's Docker network, or None."""
    networks = engine.networks.list(names=[full_name(lab)], filters={"label": f"{LABEL}={lab}"})
    return next((network for network in networks if network.name == full_name(lab)), None)


def directory_of(engine: DockerClient, lab: str) -> Path | None:
    """Return the state directory recorded on a lab's network, or None."""
    network = find_network(engine, lab)
    return None if network is None else Path(network.attrs["Labels"][DIRECTORY_LABEL])


def make_network(engine: DockerClient, spec: LabSpec, directory: Path) -> Topology:
    """Create a lab's network, and record the spec in its labels so that a later run can continue."""
    recorded = {
        "servers": spec.servers,
        "agents": spec.agents,
        "datastore": str(spec.datastore),
        "k3s": spec.k3s,
        "memory": spec.memory,
        "disk": spec.disk,
    }
    labels = {LABEL: spec.name, SPEC_LABEL: json.dumps(recorded), DIRECTORY_LABEL: str(directory)}
    return topology(spec, create_network(engine, full_name(spec.name), labels))


def create_network(engine: DockerClient, name: str, labels: Mapping[str, str]) -> IPv4Network:
    """Create a network in an unused address range, and return the range."""
    conflicts: list[IPv4Network] = []
    while True:
        subnet = choose([*_taken(engine), *conflicts])
        try:
            engine.networks.create(
                name,
                driver="bridge",
                ipam=IPAMConfig(pool_configs=[IPAMPool(subnet=str(subnet), gateway=str(subnet[1]))]),
                labels=dict(labels),
            )
        except APIError as error:
            if "overlaps" not in str(error):
                raise
            conflicts.append(subnet)  # another lab has just taken it
        else:
            return subnet


def _taken(engine: DockerClient) -> list[IPv4Network]:
    pools = [pool for network in engine.networks.list() for pool in (network.attrs["IPAM"]["Config"] or [])]
    docker_subnets = [IPv4Network(pool["Subnet"]) for pool in pools if ":" not in pool.get("Subnet", ":")]
    return [*docker_subnets, *routes(_ROUTES.read_text())]


def routes(table: str) -> list[IPv4Network]:
    """Return the networks in ``/proc/net/route``, except the default route.

    The file has hexadecimal numbers in host byte order, which is assumed to be little-endian.
    """
    networks = []
    for line in table.splitlines()[1:]:
        fields = line.split()
        destination, mask = (int.from_bytes(bytes.fromhex(fields[index]), "little") for index in (1, 7))
        if mask:
            networks.append(IPv4Network((destination, mask.bit_count())))
    return networks


def make(
    engine: DockerClient, lab: Topology, wanted: Container, image: str, more_capabilities: Iterable[str] = ()
) -> docker.models.containers.Container:
    """Create a container and its volumes without starting it."""
    for name in wanted.volumes:
        engine.volumes.create(name, labels=dict(wanted.labels))
    dns = lab.the(Role.DNS)
    endpoint = engine.api.create_endpoint_config(ipv4_address=wanted.address, aliases=[wanted.member])
    return engine.containers.create(
        image,
        name=wanted.name,
        hostname=wanted.member,
        labels=dict(wanted.labels),
        network=lab.network,
        networking_config={lab.network: endpoint},
        # The DNS server itself uses the host's resolver.
        dns=None if wanted == dns else [dns.address],
        dns_search=None if wanted == dns else [lab.zone],
        volumes={name: {"bind": path, "mode": "rw"} for name, path in wanted.volumes.items()},
        tmpfs=dict(wanted.tmpfs),
        cap_add=[*wanted.capabilities, *more_capabilities],
        security_opt=list(wanted.security_options),
        # Like a real server, a node sees only its own cgroups.
        cgroupns="private" if wanted.role.is_node else None,
        environment={DISK_VARIABLE: str(wanted.disk)} if wanted.disk else None,
        device_cgroup_rules=list(wanted.devices),
        # Equal limits disable swap.
        mem_limit=wanted.memory or None,
        memswap_limit=wanted.memory or None,
    )


def get(engine: DockerClient, name: str) -> docker.models.containers.Container | None:
    """Return a container by name, or None."""
    try:
        return engine.containers.get(name)
    except NotFound:
        return None


def states(engine: DockerClient, lab: str) -> dict[str, str]:
    """Return the Docker state of each of a lab's containers, by name."""
    filters: dict[str, str | list[str] | bool] = {"label": f"{LABEL}={lab}"}
    members = engine.containers.list(all=True, filters=filters, ignore_removed=True)
    return {str(container.name): container.status for container in members}


def place(container: docker.models.containers.Container, files: Iterable[Placed]) -> None:
    """Write files into a running or stopped container."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for file in files:
            content = file.content.encode()
            entry = tarfile.TarInfo(file.path.lstrip("/"))
            entry.size, entry.mode, entry.mtime = len(content), file.mode, int(time.time())
            archive.addfile(entry, io.BytesIO(content))
    container.put_archive("/", buffer.getvalue())


def place_file(container: docker.models.containers.Container, path: str, source: Path) -> None:
    """Stream a large file into a running or stopped container."""

    def blocks() -> Iterator[bytes]:
        entry = tarfile.TarInfo(path.lstrip("/"))
        entry.size, entry.mode, entry.mtime = source.stat().st_size, 0o600, int(time.time())
        yield entry.tobuf()
        with source.open("rb") as file:
            while block := file.read(_BLOCK):
                yield block
        # Pad the last block. Two empty blocks end the archive.
        yield bytes(-entry.size % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)

    container.put_archive("/", blocks())


def fetch(container: docker.models.containers.Container, path: str) -> str:
    """Return the text of a file in a container.

    Raises:
        DrkitError: the file does not exist.
    """
    try:
        chunks, _ = container.get_archive(path)
    except NotFound as error:
        raise DrkitError(f"{container.name} has no file {path}") from error
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        file = archive.extractfile(archive.getmembers()[0])
        return "" if file is None else file.read().decode()


def answers(address: str, port: int, greeting: bytes = b"") -> bool:
    """Return whether a TCP port accepts a connection and sends ``greeting``."""
    try:
        with socket.create_connection((address, port), timeout=1) as connection:
            return not greeting or connection.recv(len(greeting)) == greeting
    except OSError:
        return False


def wait(
    what: str,
    holds: Callable[[], bool],
    seconds: float,
    explain: Callable[[], str] = lambda: "",
    every: float = _POLL_SECONDS,
) -> None:
    """Poll a condition every ``interval`` seconds until it is true.

    Raises:
        DrkitError: ``timeout`` seconds have passed. The error contains ``message`` and the result of ``explain``.
    """
    deadline = time.monotonic() + seconds
    while not holds():
        process.see_interrupt()
        if time.monotonic() > deadline:
            raise DrkitError(f"{what}: timed out after {seconds:.0f} s\n{explain()}".rstrip())
        time.sleep(every)


def remove(engine: DockerClient, lab: str, label: str = LABEL) -> int:
    """Remove a lab's containers, networks and volumes, and return their number."""
    filters: dict[str, str | list[str] | bool] = {"label": f"{label}={lab}"}
    containers = engine.containers.list(all=True, filters=filters, ignore_removed=True)
    for container in containers:
        with _removed_by_another():
            container.remove(force=True, v=True)
    message = "cannot remove the lab's containers"
    wait(message, lambda: not engine.containers.list(all=True, filters=filters, ignore_removed=True), _REMOVAL_SECONDS)
    networks = engine.networks.list(filters=filters)
    for network in networks:
        with _removed_by_another():
            network.remove()
    volumes = engine.volumes.list(filters=filters)
    for volume in volumes:
        with _removed_by_another():
            volume.remove(force=True)
    return len(containers) + len(networks) + len(volumes)


@contextmanager
def _removed_by_another() -> Iterator[None]:
    try:
        yield
    except APIError as error:
        if error.status_code not in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
            raise
