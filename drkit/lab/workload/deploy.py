"""``drkit lab up --workload``: deploy the sample workload and check its health."""

from __future__ import annotations

import base64
import http.client
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from importlib import resources
from typing import TYPE_CHECKING, Any

from docker.errors import ImageNotFound

from drkit import process
from drkit.clock import SystemClock
from drkit.cluster import kubeconfig
from drkit.cluster.api import HttpApi
from drkit.cluster.transport import Transport
from drkit.errors import DrkitError, PreflightFailed
from drkit.lab import balancer, containers, inside, traffic
from drkit.lab.files import TOKEN
from drkit.lab.placed import Placed
from drkit.lab.topology import Role
from drkit.lab.workload import components, health, images, manifests, real
from drkit.lab.workload.certificate import self_signed
from drkit.lab.workload.images import CNPG, INGRESS

if TYPE_CHECKING:
    from collections.abc import Mapping

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.files import LabFiles
    from drkit.lab.topology import Topology
    from drkit.observe.progress import Reporter

_HEALTHY_SECONDS = 300.0
_WEB_SECONDS = 60.0
_WEBHOOK_SECONDS = 60.0
_ANSWER_SECONDS = 8.0
_PLACE = "/var/lib/lab/workload"
_TAINT = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_DATA = {"docfast": "data.sql", "docfast_staging": "staging.sql"}


def deploy(engine: DockerClient, lab: Topology, files: LabFiles, reporter: Reporter) -> None:
    """Deploy or update the workload, and wait until it is healthy.

    Raises:
        PreflightFailed: the lab is too small, or the real operator is only partly configured.
        DrkitError: an image build failed, an object was rejected, or the workload did not become healthy in time.
    """
    if not manifests.is_enough(lab):
        raise PreflightFailed(
            f"the workload needs two nodes, but the lab {lab.spec.name} has one node", "use --agents 2 or --servers 3"
        )
    selection = components.choose(engine, files, reporter)
    real_operator = selection.operator
    server = _Server(engine.containers.get(lab.the(Role.SERVER).name))
    deployments = server.kubectl("get", "deployments", "-n", health.OPERATOR_NAMESPACE, "-o", "name")
    real.check_the_same([line.rpartition("/")[2] for line in deployments.split()], real_operator)
    built = images.ensure_all(engine, reporter)
    required = _needed(engine, built, selection)
    components.record(files, selection)
    with ThreadPoolExecutor(max_workers=1) as pool:
        preparation = pool.submit(_prepare, server, lab, real_operator)
        images.give(engine, [node.name for node in manifests.workers(lab)], required, reporter)
        preparation.result()
    with reporter.task("deploying the sample workload"):
        server.apply("operator", manifests.operator(built) if real_operator is None else real_operator.manifest)
        _apply_objects(server, lab, manifests.objects(lab, built, files.secret(TOKEN), traefik=selection.traefik), real_operator)
        _wait_until_healthy(files)
    with reporter.task("loading the sample databases"):
        _load(server)
    _publish(engine, lab)


def _wait_until_healthy(files: LabFiles) -> None:
    """Poll over one connection: starting kubectl twice a second would take processor time from the starting pods."""
    transport = Transport(kubeconfig.read(files.kubeconfig), SystemClock())
    api = HttpApi(transport)

    def current_problems() -> list[str]:
        try:
            items = [{**item, "kind": kind} for kind, path in health.PATHS.items() for item in api.get(path)["items"]]
        except DrkitError as error:
            return [error.message]
        return health.problems(items, datetime.now(UTC))

    with closing(transport):
        containers.wait(
            "the sample workload did not become healthy",
            lambda: not current_problems(),
            _HEALTHY_SECONDS,
            lambda: "\n".join(current_problems()),
            containers.ASK_SECONDS,
        )


def image_names(engine: DockerClient, files: LabFiles, reporter: Reporter) -> list[str]:
    """Build or pull all images that the workload's pods run, and return their names."""
    return _needed(engine, images.ensure_all(engine, reporter), components.choose(engine, files, reporter))


def _needed(engine: DockerClient, found: Mapping[str, str], chosen: components.Components) -> list[str]:
    required = dict(found)
    if chosen.operator is not None:
        required[CNPG] = chosen.operator.image
    if chosen.traefik is not None:
        required[INGRESS] = chosen.traefik
    for image in required.values():
        _check_image(engine, image)
    return list(required.values())


class _Server:
    """Commands that run on a server node. They return their output or raise ``DrkitError``."""

    def __init__(self, container: docker.models.containers.Container) -> None:
        self.container = container

    def kubectl(self, *words: str) -> str:
        status, output = inside.run_in(self.container, "k3s", "kubectl", *words)
        if status != 0:
            raise DrkitError(f"kubectl {' '.join(words[:3])} failed\n{process.tail(output)}")
        return output

    def apply(self, name: str, text: str) -> None:
        path = f"{_PLACE}/{name}.yaml"
        containers.place(self.container, [Placed(path, text, 0o600)])
        self.kubectl("apply", "--server-side", "--force-conflicts", "--field-manager=drkit-lab", "-f", path)

    def psql(self, instance: str, database: str, *words: str, script: str = "") -> str:
        call = ["psql", "-XqtA", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-d", database, *words]
        argv = ["exec", "-n", "postgres", instance, "-c", "postgres"]
        if not script:
            return self.kubectl(*argv, "--", *call)
        path = f"{_PLACE}/{database}.sql"
        containers.place(self.container, [Placed(path, script, 0o600)])
        feed = f'k3s kubectl exec -i "$@" <{path}'
        status, output = inside.run_in(self.container, "sh", "-c", feed, "sh", *argv[1:], "--", *call, "-1")
        if status != 0:
            raise DrkitError(f"loading {database} failed\n{process.tail(output)}")
        return output


def _check_image(engine: DockerClient, image: str) -> None:
    try:
        engine.images.get(image)
    except ImageNotFound as error:
        raise PreflightFailed(
            f"the image {image} is not in the Docker engine", f"docker pull {image}, or docker load"
        ) from error


def _own_definitions() -> str:
    return (resources.files(__package__) / "manifests/30-definitions.yaml").read_text(encoding="utf-8")


def _prepare(server: _Server, lab: Topology, given: real.RealOperator | None) -> None:
    """Apply what needs none of the workload's images: the taint, CoreDNS's patch and the resource definitions."""
    workers = {node.member for node in manifests.workers(lab)}
    for node in lab.by_role(Role.SERVER):
        if node.member not in workers:
            server.kubectl("taint", "node", node.member, _TAINT, "--overwrite")
    server.kubectl("patch", "deployment", "coredns", "-n", "kube-system", "-p", manifests.coredns_patch())
    server.apply("definitions", manifests.definitions() if given is None else _own_definitions())


def _admitted(server: _Server, text: str) -> bool:
    """Apply manifests. Return False if a webhook is unreachable: its pod is Ready before it is routable."""
    try:
        server.apply("objects", text)
    except DrkitError as error:
        if "failed calling webhook" in str(error):
            return False
        raise
    return True


def _apply_objects(server: _Server, lab: Topology, text: str, given: real.RealOperator | None) -> None:
    definitions = ("clusters.postgresql.cnpg.io", "poolers.postgresql.cnpg.io", "templates.docfast.dev")
    server.kubectl("wait", "--for=condition=Established", "--timeout=60s", "crd", *definitions)
    if given is not None:
        # The operator's webhooks reject all requests until it is running.
        server.kubectl("rollout", "status", "-n", health.OPERATOR_NAMESPACE, "deployment", "--timeout=120s")
    containers.wait("the operator's webhooks did not answer", lambda: _admitted(server, text), _WEBHOOK_SECONDS)
    for site in manifests.SITES:
        if server.kubectl("get", "secret", "certificate", "-n", site.name, "--ignore-not-found").strip():
            continue
        certificate, key = self_signed([site.host(lab.zone)])
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/tls",
            "metadata": {"name": "certificate", "namespace": site.name},
            "data": {"tls.crt": _encoded(certificate), "tls.key": _encoded(key)},
        }
        server.apply(f"certificate-{site.name}", json.dumps(secret))


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _load(server: _Server) -> None:
    """Load the sample data into each empty database, in one transaction per database."""
    arguments = ["get", "cluster.postgresql.cnpg.io", "main-db", "-n", "postgres", "-o", "jsonpath={.status.currentPrimary}"]
    primary = server.kubectl(*arguments).strip()
    for database, file in _DATA.items():
        if server.psql(primary, database, "-c", "select to_regclass('loaded') is null").strip() == "t":
            text = resources.files(__package__).joinpath(file).read_text(encoding="utf-8")
            server.psql(primary, database, "-c", "set client_encoding = 'UTF8'", "-f", "-", script=text)


def _publish(engine: DockerClient, lab: Topology) -> None:
    """Create the sites' DNS records, and wait until they respond through the load balancer."""
    load_balancer = lab.the(Role.BALANCER)
    hosts = {site.host(lab.zone): load_balancer.address for site in manifests.SITES}
    dns = engine.containers.get(lab.the(Role.DNS).name)
    current = traffic.answers(dns)
    traffic.answer(dns, replace(current, records={**current.records, **{name: [address] for name, address in hosts.items()}}))
    haproxy = engine.containers.get(load_balancer.name)
    for service in balancer.INGRESS:
        for node in lab.ingress:
            # The targets were down without an ingress. Mark them up instead of waiting for three checks.
            command = f"echo 'set server port-{service.listen}/{node.member} health up' | socat - {balancer.SOCKET}"
            inside.run_in(haproxy, "sh", "-c", command)
    containers.wait(
        "the sites do not answer through the load balancer",
        lambda: not web_problems(lab),
        _WEB_SECONDS,
        lambda: "\n".join(web_problems(lab)),
    )


def problems(server: docker.models.containers.Container) -> list[str]:
    """Query the cluster, and return the problems of the workload's objects."""
    status, output = inside.run_in(server, "k3s", "kubectl", "get", health.KINDS, "-A", "-o", "json")
    return health.problems(json.loads(output)["items"], datetime.now(UTC)) if status == 0 else [process.tail(output)]


def web_problems(lab: Topology) -> list[str]:
    """Return a message for each site whose health check fails through the load balancer."""
    address = lab.the(Role.BALANCER).address
    failures = []
    for site in manifests.SITES:
        host = site.host(lab.zone)
        connection = http.client.HTTPConnection(address, balancer.INGRESS[0].listen, timeout=_ANSWER_SECONDS)
        try:
            connection.request("GET", "/health", headers={"Host": host})
            response = connection.getresponse()
            if response.status != http.client.OK:
                failures.append(f"http://{host}/health returned {response.status}")
        except (OSError, http.client.HTTPException) as error:
            failures.append(f"http://{host}/health: {error!r}")
        finally:
            connection.close()
    return failures


def status(engine: DockerClient, lab: Topology) -> dict[str, Any] | None:
    """Return the workload section of ``drkit lab status``, or None if no workload is found."""
    for node in lab.by_role(Role.SERVER):
        server = containers.get(engine, node.name)
        if server is None or server.status != "running":
            continue
        arguments = (
            "get",
            "namespace",
            manifests.SITES[0].name,
            "-o",
            "name",
            "--ignore-not-found",
            "--request-timeout=5s",
        )
        code, output = inside.run_in(server, "k3s", "kubectl", *arguments)
        if code != 0:
            continue
        if not output.strip():
            return None
        failures = [*problems(server), *web_problems(lab)]
        sites = {site.name: f"http://{site.host(lab.zone)}/" for site in manifests.SITES}
        return {"healthy": not failures, "problems": failures, "sites": sites}
    return None
