"""``drkit lab up`` and ``drkit lab down``. Both can be interrupted and run again."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from docker.errors import DockerException

from drkit import process
from drkit.backup import leftovers
from drkit.config.load import load
from drkit.errors import ConfigurationError, DrkitError, TargetNotEmpty
from drkit.lab import balancer, containers, inside, releases
from drkit.lab import topology as topologies
from drkit.lab.build import ensure
from drkit.lab.files import (
    APPEND_KEY,
    DATABASE_PASSWORD,
    FULL_KEY,
    NODE_KEY,
    TOKEN,
    LabFiles,
    drkit_yaml,
    files_of,
)
from drkit.lab.join import join
from drkit.lab.k3s import build
from drkit.lab.limits import check_inotify
from drkit.lab.nodes import ensure_lab_node, more_capabilities
from drkit.lab.parallel import concurrently
from drkit.lab.placed import Access, files
from drkit.lab.recipes import read
from drkit.lab.topology import BOX_PORT, DATABASE_PORT, DNS_PORT, NODE_IMAGE, SSH_PORT, Role
from drkit.lab.workload import images as workload_images
from drkit.lab.workload.deploy import deploy
from drkit.state import exclusive, write_durably
from drkit.vault.borg_command import identity_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.k3s.given import GivenK3s
    from drkit.lab.spec import LabSpec
    from drkit.lab.topology import Container, Topology
    from drkit.observe.progress import Reporter

WAIT_SECONDS = 1800.0

NEXT_RELEASE = "2"
_BOOT_SECONDS = 120.0
HOST_KEY = "/var/lib/lab/ssh_host_ed25519_key.pub"


@contextmanager
def held(lab: str, doing: str, reporter: Reporter) -> Iterator[None]:
    """Lock a lab so that only one command changes it at a time.

    Raises:
        DrkitError: the lock timed out, or a Docker request failed inside the context.
    """
    lock = exclusive(
        f"lab-{lab}",
        doing,
        WAIT_SECONDS,
        lambda holder: DrkitError(f"the lab {lab} is still locked by {holder}", "wait for that process, or stop it"),
        lambda holder: reporter.note(f"the lab {lab} is locked by {holder}: waiting for it"),
    )
    try:
        with lock:
            yield
    except DockerException as error:
        raise DrkitError(f"Docker request failed: {error}", "see the Docker daemon's log") from error


def up(
    engine: DockerClient, spec: LabSpec, reporter: Reporter, *, k3s: GivenK3s | None = None, workload: bool = False
) -> Topology:
    """Create or start a lab, optionally with the sample workload.

    A new lab runs the supplied ``k3s``, else the release from a registry, else the stand-in. It keeps that choice.

    Ctrl-C removes a new lab but keeps an existing one. A lab that fails to start is kept, and the next run continues
    it.

    Raises:
        TargetNotEmpty: a lab with this name exists and has a different spec or owner.
        PreflightFailed: the images are unavailable.
        DrkitError: a container did not start. The message includes the end of its log.
    """
    with held(spec.name, "drkit lab up", reporter):
        existing = _adopt(engine, spec)
        if existing is None:
            check_inotify(spec)
            spec = replace(spec, k3s=spec.k3s or releases.pull(engine, releases.K3S, reporter) or "")
        try:
            lab = _start_cluster(engine, existing or spec, k3s, reporter, workload=workload)
            if workload:
                deploy(engine, lab, files_of(spec.name), reporter)
            process.see_interrupt()
        except KeyboardInterrupt:
            process.forget_interrupt()
            if existing is None:
                reporter.note(f"interrupted: removing the lab {spec.name}")
                _remove(engine, spec.name)
            raise
        return lab


def _start_cluster(
    engine: DockerClient, spec: LabSpec, k3s: GivenK3s | None, reporter: Reporter, *, workload: bool
) -> Topology:
    """Start the cluster. If a pulled k3s has never become ready, start over with the stand-in."""
    images = _ensure_images(engine, spec, k3s, reporter, workload=workload)
    try:
        return _converge(engine, spec, images, more_capabilities(k3s or spec.k3s_image), reporter)
    except (DrkitError, DockerException) as error:
        if spec.k3s_image is None or files_of(spec.name).was_ready:
            raise
        reporter.warn(
            f"{spec.k3s_image} did not become ready: {error}\n"
            f"continuing with the stand-in for k3s; {releases.REGISTRY_VARIABLE}=none skips this attempt"
        )
    _remove(engine, spec.name)
    return _start_cluster(engine, replace(spec, k3s=""), None, reporter, workload=workload)


def down(engine: DockerClient, lab: str, reporter: Reporter) -> int:
    """Remove a complete or partial lab. Return the number of removed containers, networks and volumes."""
    with held(lab, "drkit lab down", reporter):
        return _remove(engine, lab)


def _remove(engine: DockerClient, lab: str) -> int:
    removed = containers.remove(engine, lab)
    _forget_box(files_of(lab))
    files_of(lab).remove()
    return removed


def _forget_box(mine: LabFiles) -> None:
    """Drop the local vault records, because the next lab's Storage Box may reuse the address."""
    with suppress(ConfigurationError):
        for vault in load(mine.config).vaults.values():
            leftovers.forget(identity_of(vault.url))


def _adopt(engine: DockerClient, spec: LabSpec) -> LabSpec | None:
    """Return the spec of a matching existing lab. If there is no lab, remove leftovers and return None."""
    existing = containers.find(engine, spec.name)
    if existing is None:
        # Containers and keys are useless without their network.
        _remove(engine, spec.name)
        return None
    hint = f"run drkit lab down --name {spec.name}, or choose another --name"
    if existing.spec != replace(spec, k3s=spec.k3s or existing.spec.k3s_image or ""):
        raise TargetNotEmpty(f"the lab {spec.name} already exists with {existing.spec}", hint)
    directory = containers.directory_of(engine, spec.name)
    if directory != files_of(spec.name).directory:
        raise TargetNotEmpty(f"the lab {spec.name} belongs to another user: its keys are in {directory}", hint)
    return existing.spec


def _ensure_images(
    engine: DockerClient, spec: LabSpec, k3s: GivenK3s | None, reporter: Reporter, *, workload: bool
) -> dict[str, str]:
    """Build all missing images at the same time, and return the containers' image tags by recipe name."""
    tags: dict[str, str] = {}

    def ensure_one(name: str) -> None:
        if name == NODE_IMAGE:
            tags[name] = ensure_lab_node(engine, spec, k3s, reporter)
        else:
            tags[name] = ensure(engine, read(name), reporter)

    def ensure_workload() -> None:
        if workload:
            workload_images.ensure_all(engine, reporter)

    concurrently(ensure_workload, *(partial(ensure_one, name) for name in topologies.images(spec)))
    return tags


def _converge(
    engine: DockerClient,
    spec: LabSpec,
    images: Mapping[str, str],
    node_capabilities: Iterable[str],
    reporter: Reporter,
) -> Topology:
    lab_files = files_of(spec.name)
    lab = containers.find(engine, spec.name) or containers.make_network(engine, spec, lab_files.directory)
    lab_files.make()

    def start(container: Container) -> None:
        if containers.get(engine, container.name) is None:
            capabilities = node_capabilities if container.role.is_node else ()
            containers.make(engine, lab, container, images[container.role.image], capabilities)
        _start(engine, lab, container, _access(lab_files))

    with reporter.task(f"starting the lab {spec.name}: {len(lab.containers)} containers on {lab.subnet}"):
        # The pool waits for its threads after Ctrl-C, so that no container appears after the lab was removed.
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, lab.containers))
        # The containers boot concurrently, so waiting in sequence costs no extra time.
        keys = [_booted(engine, container) for container in lab.containers]
    write_durably(lab_files.known_hosts, "".join(keys))
    join(engine, lab, lab_files, reporter)
    if not spec.k3s:
        write_durably(lab_files.next_k3s, build.program(NEXT_RELEASE))
    write_durably(lab_files.config, drkit_yaml(lab))
    return lab


def _access(mine: LabFiles) -> Access:
    return Access(
        node_key=mine.public_key(NODE_KEY),
        append_only_key=mine.public_key(APPEND_KEY),
        full_key=mine.public_key(FULL_KEY),
        token=mine.secret(TOKEN),
        database_password=mine.secret(DATABASE_PASSWORD),
    )


def _start(engine: DockerClient, lab: Topology, wanted: Container, access: Access) -> None:
    container = engine.containers.get(wanted.name)
    if container.status != "running":
        # Always write the files: an interrupted run may have copied only some.
        containers.place(container, files(lab, wanted, access))
        container.start()


def _booted(engine: DockerClient, wanted: Container) -> str:
    """Wait until a container is healthy, and return its known_hosts line, if any."""
    container = engine.containers.get(wanted.name)
    containers.wait(
        f"{wanted.member} did not come up",
        lambda: _is_healthy(container, wanted),
        _BOOT_SECONDS,
        lambda: _last_words(container),
    )
    if not (wanted.role.is_node or wanted.role is Role.BOX):
        return ""
    key = containers.fetch(container, HOST_KEY).split()
    port = BOX_PORT if wanted.role is Role.BOX else SSH_PORT
    host = wanted.address if port == SSH_PORT else f"[{wanted.address}]:{port}"
    return f"{host} {key[0]} {key[1]}\n"


def _is_healthy(container: docker.models.containers.Container, wanted: Container) -> bool:
    container.reload()
    if container.status != "running":
        raise DrkitError(f"{wanted.member} has exited\n{_last_words(container)}")
    match wanted.role:
        case Role.SERVER | Role.AGENT:
            # These states mean that systemd has reached basic.target. k3s may take longer.
            state = inside.run_in(container, "systemctl", "is-system-running")[1].strip()
            return state in {"starting", "running", "degraded"} and containers.answers(
                wanted.address, SSH_PORT, b"SSH-"
            )
        case Role.BOX:
            return containers.answers(wanted.address, BOX_PORT, b"SSH-")
        case Role.BALANCER:
            return containers.answers(wanted.address, balancer.INGRESS[0].listen)
        case Role.DNS:
            return containers.answers(wanted.address, DNS_PORT)
        case Role.DATABASE:
            return containers.answers(wanted.address, DATABASE_PORT)


def _last_words(container: docker.models.containers.Container) -> str:
    return process.tail(container.logs(tail=process.TAIL_LINES).decode(errors="replace"))
