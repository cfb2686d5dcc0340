"""Creation, inspection and removal of a lab's containers, network and volumes.

Docker is the record of which labs exist. Each resource has a label with its lab's name, and the labels of the network
also hold the lab's spec and directory. So a lab exists as long as its network does, even without containers.
"""

from __future__ import annotations

import io
import json
import socket
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import TYPE_CHECKING

from docker import DockerClient
from docker.errors import APIError, NotFound
from docker.models.containers import Container
from docker.models.networks import Network
from docker.types import IPAMConfig, IPAMPool

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.waiting import poll
from drkit_lab.docker_engine import LABEL
from drkit_lab.topology import (
    DISK_VARIABLE,
    ContainerRole,
    LabContainer,
    LabDatastore,
    LabSpec,
    LabTopology,
    docker_name,
    plan_topology,
)

if TYPE_CHECKING:
    from drkit_lab.generated_files import ContainerFile


SPEC_LABEL = f"{LABEL}.spec"
DIRECTORY_LABEL = f"{LABEL}.directory"

HOST_KEY = "/var/lib/lab/ssh_host_ed25519_key.pub"
"""The public SSH host key in the container of a node or of the Storage Box."""
RUNNING = "running"
"""Docker's state of a running container."""

_ROUTES = Path("/proc/net/route")
_DESTINATION_COLUMN = 1
_MASK_COLUMN = 7

_POLL_SECONDS = 0.1
_CHUNK_BYTES = 1024 * 1024
_REMOVAL_SECONDS = 120.0
CLUSTER_POLL_SECONDS = 0.5
"""Interval for polling a cluster. Each query costs a large fraction of a CPU second."""

SUBNET_POOL = ip_network("10.211.0.0/16")
"""Avoids k3s (10.42/16, 10.43/16), the reference cluster (10.0/16) and Docker (172.17/16 to 192.168/16)."""

_SUBNET_PREFIX_LENGTH = 24

INOTIFY_LIMIT_FILE = Path("/proc/sys/fs/inotify/max_user_instances")
RECOMMENDED_INOTIFY_LIMIT = 1024
_PROC = Path("/proc")

_INOTIFY_PER_SERVER = 32
_INOTIFY_PER_AGENT = 16
_INOTIFY_FOR_SERVICES = 4
"""An idle k3s server uses 21 inotify instances and an idle agent 11. The remainder is for pods."""


def list_labs(engine: DockerClient, label: str = LABEL) -> list[str]:
    """Return the sorted names of all labs that have a container, network or volume on this machine.

    With another ``label``, return the values of that label.
    """
    containers = engine.containers.list(all=True, filters={"label": label}, ignore_removed=True)
    networks = engine.networks.list(filters={"label": label})
    volumes = engine.volumes.list(filters={"label": label})

    names = {container.labels[label] for container in containers}
    names.update(network.attrs["Labels"][label] for network in networks)
    names.update(volume.attrs["Labels"][label] for volume in volumes)
    return sorted(names)


def find_lab(engine: DockerClient, lab: str) -> LabTopology | None:
    """Return the topology recorded on a lab's network, or None if there is no such lab. Containers may be missing."""
    network = find_network(engine, lab)
    if network is None:
        return None

    recorded = json.loads(network.attrs["Labels"][SPEC_LABEL])
    spec = LabSpec(
        name=lab,
        servers=recorded["servers"],
        agents=recorded["agents"],
        datastore=LabDatastore(recorded["datastore"]),
        k3s=recorded.get("k3s", ""),
        disk=recorded.get("disk", 0),
    )

    subnet = IPv4Network(network.attrs["IPAM"]["Config"][0]["Subnet"])
    return plan_topology(spec, subnet)


def find_network(engine: DockerClient, lab: str) -> Network | None:
    """Return a lab's Docker network, or None if there is no such lab."""
    name = docker_name(lab)

    # Docker's filter also matches a part of a name.
    candidates = engine.networks.list(names=[name], filters={"label": f"{LABEL}={lab}"})
    return next((network for network in candidates if network.name == name), None)


def find_lab_directory(engine: DockerClient, lab: str) -> Path | None:
    """Return the directory in which a lab's keys were created, or None if there is no such lab."""
    network = find_network(engine, lab)
    return None if network is None else Path(network.attrs["Labels"][DIRECTORY_LABEL])


def create_lab_network(engine: DockerClient, spec: LabSpec, directory: Path) -> LabTopology:
    """Create a lab's network, and record the spec in its labels so that a later run can continue."""
    recorded = {
        "servers": spec.servers,
        "agents": spec.agents,
        "datastore": str(spec.datastore),
        "k3s": spec.k3s,
        "disk": spec.disk,
    }
    labels = {LABEL: spec.name, SPEC_LABEL: json.dumps(recorded), DIRECTORY_LABEL: str(directory)}

    subnet = create_network(engine, docker_name(spec.name), labels)
    return plan_topology(spec, subnet)


def create_network(engine: DockerClient, name: str, labels: Mapping[str, str]) -> IPv4Network:
    """Create a bridge network in an unused /24 subnet, and return the subnet. Its first address is the gateway.

    Raises:
        PreflightFailed: every subnet of ``SUBNET_POOL`` is in use.
    """
    conflicts: list[IPv4Network] = []

    while True:
        subnet = choose_subnet([*_subnets_in_use(engine), *conflicts])
        pool = IPAMPool(subnet=str(subnet), gateway=str(subnet[1]))

        try:
            engine.networks.create(name, driver="bridge", ipam=IPAMConfig(pool_configs=[pool]), labels=dict(labels))
        except APIError as error:
            if "overlaps" not in str(error):
                raise
            conflicts.append(subnet)  # another lab has just taken it
        else:
            return subnet


def choose_subnet(taken: Iterable[IPv4Network]) -> IPv4Network:
    """Return the first subnet of the pool that overlaps none of ``taken``.

    Raises:
        PreflightFailed: the pool is exhausted.
    """
    used = list(taken)
    for candidate in SUBNET_POOL.subnets(new_prefix=_SUBNET_PREFIX_LENGTH):
        if isinstance(candidate, IPv4Network) and not any(candidate.overlaps(network) for network in used):
            return candidate

    raise PreflightFailed(
        f"every network in {SUBNET_POOL} is in use on this machine", "remove unused labs: drkit lab down"
    )


def _subnets_in_use(engine: DockerClient) -> list[IPv4Network]:
    """Return the subnets of Docker's networks, and those to which this machine has a route."""
    docker_subnets = []
    for network in engine.networks.list():
        for pool in network.attrs["IPAM"]["Config"] or []:
            is_ipv4 = "Subnet" in pool and ":" not in pool["Subnet"]
            if is_ipv4:
                docker_subnets.append(IPv4Network(pool["Subnet"]))

    return [*docker_subnets, *parse_routes(_ROUTES.read_text())]


def parse_routes(table: str) -> list[IPv4Network]:
    """Return the networks in ``/proc/net/route``, except the default route.

    The file has hexadecimal numbers in the machine's byte order, which is assumed to be little-endian. For example,
    ``000011AC`` is 172.17.0.0.
    """
    networks = []
    for line in table.splitlines()[1:]:
        columns = line.split()
        destination = int.from_bytes(bytes.fromhex(columns[_DESTINATION_COLUMN]), "little")
        mask = int.from_bytes(bytes.fromhex(columns[_MASK_COLUMN]), "little")
        if mask:
            networks.append(IPv4Network((destination, mask.bit_count())))

    return networks


def create_container(
    engine: DockerClient, lab: LabTopology, spec: LabContainer, image: str, extra_capabilities: Iterable[str] = ()
) -> Container:
    """Create a container and its volumes without starting it."""
    for name in spec.volumes:
        engine.volumes.create(name, labels=dict(spec.labels))

    dns = lab.first(ContainerRole.DNS)
    is_dns_server = spec == dns
    endpoint = engine.api.create_endpoint_config(ipv4_address=spec.address, aliases=[spec.member])

    return engine.containers.create(
        image,
        name=spec.name,
        hostname=spec.member,
        labels=dict(spec.labels),
        network=lab.network,
        networking_config={lab.network: endpoint},
        # The DNS server itself uses this machine's resolver.
        dns=None if is_dns_server else [dns.address],
        dns_search=None if is_dns_server else [lab.zone],
        volumes={name: {"bind": path, "mode": "rw"} for name, path in spec.volumes.items()},
        tmpfs=dict(spec.tmpfs),
        cap_add=[*spec.capabilities, *extra_capabilities],
        security_opt=list(spec.security_options),
        # Like a real machine, a node sees only its own cgroups.
        cgroupns="private" if spec.role.is_node else None,
        environment={DISK_VARIABLE: str(spec.disk)} if spec.disk else None,
        device_cgroup_rules=list(spec.devices),
    )


def find_container(engine: DockerClient, name: str) -> Container | None:
    """Return the running or stopped container with this Docker name, or None."""
    try:
        return engine.containers.get(name)
    except NotFound:
        return None


def list_members(engine: DockerClient, lab: str, label: str = LABEL) -> list[Container]:
    """Return the running and stopped containers whose ``label`` has the value ``lab``."""
    return list(engine.containers.list(all=True, filters={"label": f"{label}={lab}"}, ignore_removed=True))


def container_states(engine: DockerClient, lab: str) -> dict[str, str]:
    """Return the Docker state of each of a lab's containers, by name."""
    return {str(container.name): container.status for container in list_members(engine, lab)}


def write_files(container: Container, files: Iterable[ContainerFile]) -> None:
    """Write files into a running or stopped container. They belong to root."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for file in files:
            content = file.content.encode()
            entry = tarfile.TarInfo(file.path.lstrip("/"))
            entry.size = len(content)
            entry.mode = file.mode
            entry.mtime = int(time.time())
            archive.addfile(entry, io.BytesIO(content))

    container.put_archive("/", buffer.getvalue())


def upload_file(container: Container, path: str, source: Path) -> None:
    """Stream a large file to ``path`` in a running or stopped container, where only root can read it."""
    container.put_archive("/", _stream_as_tar(path, source))


def _stream_as_tar(path: str, source: Path) -> Iterator[bytes]:
    entry = tarfile.TarInfo(path.lstrip("/"))
    entry.size = source.stat().st_size
    entry.mode = 0o600
    entry.mtime = int(time.time())
    yield entry.tobuf()

    with source.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk

    # A file fills its last block with zeros, and two empty blocks end the archive.
    padding = -entry.size % tarfile.BLOCKSIZE
    yield bytes(padding + 2 * tarfile.BLOCKSIZE)


def read_file(container: Container, path: str) -> str:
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


def read_host_key(container: Container) -> str:
    """Return the public SSH host key of a container that has booted, as ``ssh-ed25519 AAAA…``."""
    key_type, key, *_comment = read_file(container, HOST_KEY).split()
    return f"{key_type} {key}"


def is_listening(address: str, port: int, greeting: bytes = b"") -> bool:
    """Return whether a TCP port accepts a connection and sends ``greeting``, each within a second."""
    try:
        with socket.create_connection((address, port), timeout=1) as connection:
            return not greeting or connection.recv(len(greeting)) == greeting
    except OSError:
        return False


def wait_until(
    message: str,
    condition: Callable[[], bool],
    timeout: float,
    explain: Callable[[], str] = lambda: "",
    interval: float = _POLL_SECONDS,
) -> None:
    """Poll a condition every ``interval`` seconds until it is true.

    Raises:
        DrkitError: ``timeout`` seconds have passed. The error contains ``message`` and the result of ``explain``.
    """

    def check() -> bool:
        if condition():
            return True

        process.check_interrupt()
        return False

    if not poll(check, seconds=timeout, interval=interval):
        raise DrkitError(f"{message}: timed out after {timeout:.0f} s\n{explain()}".rstrip())


def remove_all(engine: DockerClient, lab: str, label: str = LABEL) -> int:
    """Remove the containers, networks and volumes whose ``label`` has the value ``lab``, and return their number.

    Raises:
        DrkitError: the containers were not removed in time.
    """
    containers = list_members(engine, lab, label)
    _remove_concurrently(partial(container.remove, force=True, v=True) for container in containers)
    wait_until("cannot remove the lab's containers", lambda: not list_members(engine, lab, label), _REMOVAL_SECONDS)

    filters: dict[str, str | list[str] | bool] = {"label": f"{label}={lab}"}
    networks = engine.networks.list(filters=filters)
    _remove_concurrently(network.remove for network in networks)

    volumes = engine.volumes.list(filters=filters)
    _remove_concurrently(partial(volume.remove, force=True) for volume in volumes)

    return len(containers) + len(networks) + len(volumes)


def _remove_concurrently(removals: Iterable[Callable[[], object]]) -> None:
    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(removal) for removal in removals]

    for future in futures:
        try:
            future.result()
        except APIError as error:
            is_removed_by_another_process = error.status_code in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}
            if not is_removed_by_another_process:
                raise


def check_inotify(spec: LabSpec) -> None:
    """Check that this machine has enough inotify instances for a lab.

    Linux allows 128 per user by default. When they run out, systemd exits silently and kubelets fail.

    Raises:
        PreflightFailed: the limit is too low. The hint shows how to raise it.
    """
    limit = int(INOTIFY_LIMIT_FILE.read_text())
    used = inotify_in_use()
    needed = inotify_needed(spec)

    if used + needed > limit:
        suggested_limit = max(RECOMMENDED_INOTIFY_LIMIT, 2 * limit)
        raise PreflightFailed(
            f"too few inotify instances: the limit is {limit}, root uses {used}, and this lab needs about"
            f" {needed} more",
            f"raise it until the next boot: sudo sysctl fs.inotify.max_user_instances={suggested_limit}",
        )


def inotify_needed(spec: LabSpec) -> int:
    """Return the number of inotify instances that a lab needs, including its pods."""
    return spec.servers * _INOTIFY_PER_SERVER + spec.agents * _INOTIFY_PER_AGENT + _INOTIFY_FOR_SERVICES


def inotify_in_use() -> int:
    """Count root's inotify instances, skipping processes that this user cannot inspect."""
    return sum(_count_inotify(entry) for entry in _PROC.iterdir() if entry.name.isdigit())


def _count_inotify(proc_directory: Path) -> int:
    with suppress(OSError):
        if proc_directory.stat().st_uid == 0:
            return sum(_is_inotify(link) for link in (proc_directory / "fd").iterdir())
    return 0


def _is_inotify(link: Path) -> bool:
    with suppress(OSError):
        return str(link.readlink()) == "anon_inode:inotify"
    return False
