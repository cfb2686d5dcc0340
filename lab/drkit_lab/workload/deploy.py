"""``drkit lab up --workload``: deploy the sample workload and check its health."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from importlib import resources
from typing import Any

from docker import DockerClient
from docker.models.containers import Container

from drkit.cluster.kube import fields, kubeconfig
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import HttpTransport
from drkit.cluster.views.cluster import ClusterView
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.waiting import poll
from drkit.drill import cluster_health
from drkit_lab import containers, docker_engine, releases, routing_config, running
from drkit_lab.generated_files import TOKEN, ContainerFile, LabFiles
from drkit_lab.image_build import image_exists
from drkit_lab.topology import ContainerRole, LabTopology
from drkit_lab.workload import artifacts
from drkit_lab.workload.artifacts import CNPG, INGRESS, SITES, generate_certificate

_HEALTHY_SECONDS = 300.0
_WEB_SECONDS = 60.0
_WEBHOOK_SECONDS = 60.0
_API_RESTART_SECONDS = 120.0
_API_DOWN = (
    "connection refused",
    "was refused",
    "apiserver not ready",
    "i/o timeout",
    "request timed out",
    "unable to handle the request",
)
_HTTP_TIMEOUT_SECONDS = 8.0
_UPLOAD_DIRECTORY = "/var/lib/lab/workload"
_TAINT = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_DATA = {"docfast": "data.sql", "docfast_staging": "staging.sql"}

KINDS = "deployments.apps,daemonsets.apps,clusters.postgresql.cnpg.io"
KIND_PATHS = {
    "Deployment": "/apis/apps/v1/deployments",
    "DaemonSet": "/apis/apps/v1/daemonsets",
    "Cluster": "/apis/postgresql.cnpg.io/v1/clusters",
}

DEPLOYMENTS = (*((site.name, site.name) for site in SITES), ("postgres", "main-db-pooler"), ("kube-system", "coredns"))
OPERATOR_NAMESPACE = "cnpg-system"
STAND_IN_INGRESS = ("DaemonSet", "kube-system", "ingress-stand-in")
TRAEFIK_INGRESS = ("DaemonSet", "kube-system", "traefik")


def deploy_workload(engine: DockerClient, lab: LabTopology, files: LabFiles, reporter: Reporter) -> None:
    """Deploy or update the workload, and wait until it is healthy.

    Raises:
        PreflightFailed: the lab is too small, or the real operator is only partly configured.
        DrkitError: an image build failed, an object was rejected, or the workload did not become healthy in time.
    """
    if not artifacts.has_enough_nodes(lab):
        raise PreflightFailed(
            f"the workload needs two nodes, but the lab {lab.spec.name} has one node", "use --agents 2 or --servers 3"
        )
    selection = releases.choose_components(engine, files, reporter)
    real_operator = selection.operator
    server = _ServerShell(engine.containers.get(lab.first(ContainerRole.SERVER).name))
    deployments = server.kubectl("get", "deployments", "-n", OPERATOR_NAMESPACE, "-o", "name")
    releases.check_operator_unchanged([line.rpartition("/")[2] for line in deployments.split()], real_operator)
    built = artifacts.ensure_images(engine, reporter)
    required = _required_images(engine, built, selection)
    releases.record_components(files, selection)
    with ThreadPoolExecutor(max_workers=1) as pool:
        preparation = pool.submit(_prepare, server, lab, real_operator)
        artifacts.copy_to_nodes(engine, [node.name for node in artifacts.worker_nodes(lab)], required, reporter)
        operator = built[CNPG] if real_operator is None else real_operator.image  # hardening moves it to the server
        artifacts.copy_to_nodes(engine, [lab.first(ContainerRole.SERVER).name], [operator], reporter)
        preparation.result()
    with reporter.task("deploying the sample workload"):
        server.apply("operator", artifacts.render_operator(built) if real_operator is None else real_operator.manifest)
        _apply_objects(
            server,
            lab,
            artifacts.render_objects(lab, built, files.secret(TOKEN), traefik=selection.traefik),
            real_operator,
        )
        _wait_until_healthy(files)
    with reporter.task("loading the sample databases"):
        _load_databases(server)
    _expose_sites(engine, lab)


def _wait_until_healthy(files: LabFiles) -> None:
    """Poll over one connection: starting kubectl twice a second would take processor time from the starting pods."""
    transport = HttpTransport(kubeconfig.load_kubeconfig(files.kubeconfig), SystemClock())
    api = HttpApi(transport)

    def current_problems() -> list[str]:
        try:
            items = [{**item, "kind": kind} for kind, path in KIND_PATHS.items() for item in api.get(path)["items"]]
        except DrkitError as error:
            return [error.message]
        return object_problems(items, datetime.now(UTC))

    with closing(transport):
        containers.wait_until(
            "the sample workload did not become healthy",
            lambda: not current_problems(),
            _HEALTHY_SECONDS,
            lambda: "\n".join(current_problems()),
            containers.CLUSTER_POLL_SECONDS,
        )


def prepare_images(engine: DockerClient, files: LabFiles, reporter: Reporter) -> list[str]:
    """Build or pull all images that the workload's pods run, and return their names."""
    return _required_images(
        engine, artifacts.ensure_images(engine, reporter), releases.choose_components(engine, files, reporter)
    )


def _required_images(
    engine: DockerClient, built: Mapping[str, str], selection: releases.WorkloadComponents
) -> list[str]:
    required = dict(built)
    if selection.operator is not None:
        required[CNPG] = selection.operator.image
    if selection.traefik is not None:
        required[INGRESS] = selection.traefik
    for image in required.values():
        if not image_exists(engine, image):
            raise PreflightFailed(
                f"the image {image} is not in the Docker engine", f"docker pull {image}, or docker load"
            )
    return list(required.values())


class _ServerShell:
    """Commands that run on a server node. They return their output or raise ``DrkitError``."""

    def __init__(self, container: Container) -> None:
        self.container = container

    def kubectl(self, *arguments: str) -> str:
        # On a busy host, the handshake times out. Nothing was sent by then, so every command can be repeated.
        status, output = poll(
            lambda: docker_engine.exec_in(self.container, "k3s", "kubectl", *arguments),
            until=lambda result: result[0] == 0 or "TLS handshake timeout" not in result[1],
            seconds=_API_RESTART_SECONDS,
        )
        if status != 0:
            raise DrkitError(f"kubectl {' '.join(arguments[:3])} failed\n{process.tail(output)}")
        return output

    def apply(self, name: str, text: str) -> None:
        path = f"{_UPLOAD_DIRECTORY}/{name}.yaml"
        containers.write_files(self.container, [ContainerFile(path, text, 0o600)])
        # Validation would download the OpenAPI documents. Server-side apply rejects unknown fields anyway.
        options = ("--server-side", "--force-conflicts", "--field-manager=drkit-lab", "--validate=false")
        failure = ""

        def is_applied() -> bool:
            nonlocal failure
            try:
                self.kubectl("apply", *options, "-f", path)
            except DrkitError as error:
                failure = error.message
                if "webhook" in failure or not any(symptom in failure for symptom in _API_DOWN):
                    raise
                return False  # k3s restarts if a busy host makes it lose its leader election
            return True

        containers.wait_until(
            "the API server did not answer",
            is_applied,
            _API_RESTART_SECONDS,
            lambda: failure,
            containers.CLUSTER_POLL_SECONDS,
        )

    def psql(self, instance: str, database: str, *arguments: str, script: str = "") -> str:
        call = ["psql", "-XqtA", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-d", database, *arguments]
        argv = ["exec", "-n", "postgres", instance, "-c", "postgres"]
        if not script:
            return self.kubectl(*argv, "--", *call)
        path = f"{_UPLOAD_DIRECTORY}/{database}.sql"
        containers.write_files(self.container, [ContainerFile(path, script, 0o600)])
        feed = f'k3s kubectl exec -i "$@" <{path}'
        status, output = docker_engine.exec_in(self.container, "sh", "-c", feed, "sh", *argv[1:], "--", *call, "-1")
        if status != 0:
            raise DrkitError(f"loading {database} failed\n{process.tail(output)}")
        return output


def _application_crds() -> str:
    return (resources.files(__package__) / "manifests/30-definitions.yaml").read_text(encoding="utf-8")


def _prepare(server: _ServerShell, lab: LabTopology, real_operator: releases.RealOperator | None) -> None:
    """Apply what needs none of the workload's images: the taint, CoreDNS's patch and the resource definitions."""
    workers = {node.member for node in artifacts.worker_nodes(lab)}
    for node in lab.by_role(ContainerRole.SERVER):
        if node.member not in workers:
            server.kubectl("taint", "node", node.member, _TAINT, "--overwrite")
    server.kubectl("patch", "deployment", "coredns", "-n", "kube-system", "-p", artifacts.coredns_patch())
    server.apply("definitions", artifacts.read_crds() if real_operator is None else _application_crds())


def _try_apply(server: _ServerShell, text: str) -> bool:
    """Apply manifests. Return False if a webhook is unreachable: its pod is Ready before it is routable."""
    try:
        server.apply("objects", text)
    except DrkitError as error:
        if "failed calling webhook" in str(error):
            return False
        raise
    return True


def _apply_objects(
    server: _ServerShell, lab: LabTopology, text: str, real_operator: releases.RealOperator | None
) -> None:
    definitions = ("clusters.postgresql.cnpg.io", "poolers.postgresql.cnpg.io", "templates.docfast.dev")
    server.kubectl("wait", "--for=condition=Established", "--timeout=60s", "crd", *definitions)
    if real_operator is not None:
        # The operator's webhooks reject all requests until it is running.
        server.kubectl("rollout", "status", "-n", OPERATOR_NAMESPACE, "deployment", "--timeout=120s")
    containers.wait_until("the operator's webhooks did not answer", lambda: _try_apply(server, text), _WEBHOOK_SECONDS)
    for site in SITES:
        if server.kubectl("get", "secret", "certificate", "-n", site.name, "--ignore-not-found").strip():
            continue
        certificate, key = generate_certificate([site.host(lab.zone)])
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/tls",
            "metadata": {"name": "certificate", "namespace": site.name},
            "data": {"tls.crt": _to_base64(certificate), "tls.key": _to_base64(key)},
        }
        server.apply(f"certificate-{site.name}", json.dumps(secret))


def _to_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _load_databases(server: _ServerShell) -> None:
    """Load the sample data into each empty database, in one transaction per database."""
    get_cluster = ("get", "cluster.postgresql.cnpg.io", "main-db", "-n", "postgres")
    primary = server.kubectl(*get_cluster, "-o", "jsonpath={.status.currentPrimary}").strip()
    for database, file in _DATA.items():
        if server.psql(primary, database, "-c", "select to_regclass('loaded') is null").strip() == "t":
            text = resources.files(__package__).joinpath(file).read_text(encoding="utf-8")
            server.psql(primary, database, "-c", "set client_encoding = 'UTF8'", "-f", "-", script=text)


def _expose_sites(engine: DockerClient, lab: LabTopology) -> None:
    """Create the sites' DNS records, and wait until they respond through the load balancer."""
    load_balancer = lab.first(ContainerRole.BALANCER)
    records = {site.host(lab.zone): [load_balancer.address] for site in SITES}
    dns = engine.containers.get(lab.first(ContainerRole.DNS).name)
    current = running.read_dns(dns)
    running.update_dns(dns, replace(current, records={**current.records, **records}))
    haproxy = engine.containers.get(load_balancer.name)
    for service in routing_config.INGRESS_SERVICES:
        for node in lab.ingress:
            # The targets were down without an ingress. Mark them up instead of waiting for three checks.
            command = f"set server port-{service.listen}/{node.member} health up"
            docker_engine.exec_in(haproxy, "sh", "-c", f"echo '{command}' | socat - {routing_config.HAPROXY_SOCKET}")
    containers.wait_until(
        "the sites do not answer through the load balancer",
        lambda: not web_problems(lab),
        _WEB_SECONDS,
        lambda: "\n".join(web_problems(lab)),
    )


def cluster_problems(server: Container) -> list[str]:
    """Query the cluster, and return the problems of the workload's objects."""
    status, output = docker_engine.exec_in(server, "k3s", "kubectl", "get", KINDS, "-A", "-o", "json")
    return object_problems(json.loads(output)["items"], datetime.now(UTC)) if status == 0 else [process.tail(output)]


def web_problems(lab: LabTopology) -> list[str]:
    """Return a message for each site whose health check fails through the load balancer."""
    address = lab.first(ContainerRole.BALANCER).address
    failures = []
    for site in SITES:
        host = site.host(lab.zone)
        connection = http.client.HTTPConnection(
            address, routing_config.INGRESS_SERVICES[0].listen, timeout=_HTTP_TIMEOUT_SECONDS
        )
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


def workload_status(engine: DockerClient, lab: LabTopology) -> dict[str, Any] | None:
    """Return the workload section of ``drkit lab status``, or None if no workload is found."""
    for node in lab.by_role(ContainerRole.SERVER):
        server = containers.find_container(engine, node.name)
        if server is None or server.status != containers.RUNNING:
            continue
        arguments = ("get", "namespace", SITES[0].name, "-o", "name", "--ignore-not-found", "--request-timeout=5s")
        code, output = docker_engine.exec_in(server, "k3s", "kubectl", *arguments)
        if code != 0:
            continue
        if not output.strip():
            return None
        failures = [*cluster_problems(server), *web_problems(lab)]
        sites = {site.name: f"http://{site.host(lab.zone)}/" for site in SITES}
        return {"healthy": not failures, "problems": failures, "sites": sites}
    return None


def object_problems(items: Iterable[Object], now: datetime) -> list[str]:
    """Return what is missing or unhealthy, given all objects of ``KINDS``. Drills use the same criteria."""
    by_key = {(fields.text(item, "kind"), fields.namespace(item), fields.name(item)): item for item in items}
    operators = [key for key in by_key if key[:2] == ("Deployment", OPERATOR_NAMESPACE)]
    ingress = TRAEFIK_INGRESS if TRAEFIK_INGRESS in by_key else STAND_IN_INGRESS
    expected = [
        *(("Deployment", *names) for names in DEPLOYMENTS),
        *operators,
        ingress,
        ("Cluster", "postgres", "main-db"),
    ]
    messages = [] if operators else ["the PostgreSQL operator is missing"]
    messages += [f"{key[0]} {key[1]}/{key[2]} is missing" for key in expected if key not in by_key]
    if ingress in by_key and not fields.integer(by_key[ingress], "status", "desiredNumberScheduled"):
        messages.append("the ingress is not scheduled on any node yet")
    views = {view.resource.kind: view for view in cluster_health.HEALTH_VIEWS}
    present = ClusterView().with_objects(views[key[0]].of(by_key[key]) for key in expected if key in by_key)
    return [*messages, *(problem.message for problem in cluster_health.find_problems(present, now))]
