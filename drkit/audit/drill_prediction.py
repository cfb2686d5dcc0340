"""Predicted outages and request paths of a drill's probes, stored in the first entry of the drill record."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from drkit.audit import k3s_servers
from drkit.audit.audit_snapshot import AuditSnapshot
from drkit.audit.failure_paths import find_coredns
from drkit.audit.from_live_cluster import collect_objects, with_provider, with_secret_services
from drkit.audit.outage_model import RO, RW
from drkit.audit.predict import predict_probes, target_for_probe
from drkit.audit.settings import read_settings
from drkit.audit.settings.request_routing import workload_for_service
from drkit.audit.settings.timing_model import HealthCheckTiming, TimingSettings
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.node import Node
from drkit.common.clock import SystemClock
from drkit.common.config.model import Config
from drkit.drill.resolved_scenario import API_SERVICE, DNS, HTTP, KUBE_API, Drill, DrillPrediction, Probe, RequestPath


def predict_drill(
    api: KubeApi, hosts: Iterable[Node], config: Config, drill: Drill, lab_checks: Sequence[HealthCheckTiming] = ()
) -> DrillPrediction:
    """Predict the outages of a drill's probes and trace their requests.

    Args:
        hosts: the servers to read k3s arguments from. Defaults are assumed for unreachable servers.
        lab_checks: the health checks of a lab's load balancer, which no provider reports.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
    """
    snapshot = with_secret_services(with_provider(collect_objects(api, SystemClock().now()), config), api)
    timing = read_settings(k3s_servers.with_k3s_args(snapshot, hosts), lab_checks)
    paths = {probe.name: trace_request_path(snapshot, timing, drill, probe).as_json() for probe in drill.probes}
    return DrillPrediction(windows=predict_probes(timing, drill), paths=paths)


def trace_request_path(snapshot: AuditSnapshot, settings: TimingSettings, drill: Drill, probe: Probe) -> RequestPath:
    """Return the components that a probe's requests depend on, as far as the configuration shows them."""
    if probe.kind == KUBE_API:
        port = urlsplit(probe.options.get("server", "")).port
        balanced = port and not target_for_probe(settings, probe).server and "via" not in probe.options
        return RequestPath(ports=(str(port),) if balanced else (), services=(API_SERVICE,))
    target = target_for_probe(settings, probe)
    workloads = [workload for workload in settings.workloads if probe.kind == HTTP and str(workload) == target.workload]
    services = {service for workload in workloads for service in workload.database_services}
    resolves = bool(services) or probe.kind == DNS
    services.update(filter(None, [probe.options.get("service")]))
    poolers = [pooler for pooler in settings.poolers if str(pooler) in services]
    services.update(f"{pooler.database}-{pooler.role}" for pooler in poolers)
    if target.port:
        workloads += [workload for workload in settings.workloads if workload.ingress]
    if (resolves or poolers) and (resolver := find_coredns(settings)):
        workloads.append(resolver)
    nodes = {str(workload): workload.nodes for workload in workloads}
    nodes |= {str(pooler): pooler.nodes for pooler in poolers}
    nodes |= dict(_database_nodes(settings, services))
    return RequestPath(
        ports=(str(target.port),) if target.port else (),
        services=tuple(sorted({*services, *_services_of(snapshot, nodes)})),
        workloads=tuple(sorted(nodes)),
        lost=tuple(sorted(name for name in nodes if _loses_all_pods(name, nodes, drill))),
        databases=tuple(str(database) for database in settings.databases if f"{database}-{RW}" in services),
        pooled=bool(poolers),
    )


def _database_nodes(settings: TimingSettings, services: set[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    for database in settings.databases:
        if {f"{database}-{RW}", f"{database}-r"} & services:
            yield str(database), database.nodes
        elif f"{database}-{RO}" in services:
            yield str(database), tuple(node for node in database.nodes if node != database.primary)


def _services_of(snapshot: AuditSnapshot, nodes: Mapping[str, Sequence[str]]) -> Iterator[str]:
    for service in snapshot.objects("services"):
        workload = workload_for_service(snapshot, service)
        if workload is not None and fields.qualified_name(workload) in nodes:
            yield fields.qualified_name(service)


def _loses_all_pods(name: str, nodes: Mapping[str, Sequence[str]], drill: Drill) -> bool:
    targets = {injection.target for injection in drill.injections}
    # The longest name decides: main-db-pooler-x is not a pod of main-db.
    owners = [max((owner for owner in nodes if pod.startswith(f"{owner}-")), key=len, default="") for pod in targets]
    return owners.count(name) >= sum(node not in targets for node in nodes[name])
