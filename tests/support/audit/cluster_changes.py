"""Changes that make a test cluster violate audit rules.

Most helpers return a function that modifies the cluster's objects, its Hetzner project or its snapshot.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from tests.support.audit.reference_cluster import Objects, SampleCluster, workload

Project = dict[str, list[dict[str, Any]]]


def no_change(_: Any) -> None: ...


@dataclass(frozen=True)
class Case:
    """Changes that violate a rule, and the objects that its findings must name."""

    rule: str
    subjects: tuple[str, ...]
    objects: Callable[[Objects], object] = no_change
    project: Callable[[Project], object] = no_change
    change_snapshot: Callable[[SampleCluster], SampleCluster] = lambda snapshot: snapshot


def add_objects(kind: str, *objects: dict[str, Any]) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        by_kind.setdefault(kind, []).extend(objects)

    return change


def combine(*changes: Callable[[Objects], None]) -> Callable[[Objects], None]:
    """Apply several changes in order."""

    def change(by_kind: Objects) -> None:
        for apply in changes:
            apply(by_kind)

    return change


def deployment(name: str) -> Callable[[Objects], dict[str, Any]]:
    return lambda listed: next(item for item in listed["deployments.apps"] if item["metadata"]["name"] == name)


def pod_spec(name: str, **fields: Any) -> Callable[[Objects], None]:
    """Set fields in a Deployment's pod spec; None removes a field."""

    def change(by_kind: Objects) -> None:
        spec = deployment(name)(by_kind)["spec"]["template"]["spec"]
        for key, value in fields.items():
            if value is None:
                spec.pop(key, None)
            else:
                spec[key] = value

    return change


def container(name: str, **fields: Any) -> Callable[[Objects], None]:
    """Set fields in a Deployment's first container; None removes a field."""

    def change(by_kind: Objects) -> None:
        first = deployment(name)(by_kind)["spec"]["template"]["spec"]["containers"][0]
        for key, value in fields.items():
            if value is None:
                first.pop(key, None)
            else:
                first[key] = value

    return change


def scale(name: str, count: int) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        deployment(name)(by_kind)["spec"]["replicas"] = count

    return change


def move_pods(app: str, node: str) -> Callable[[Objects], None]:
    """Move all pods that have the label value ``app`` to one node."""

    def change(by_kind: Objects) -> None:
        for pod in by_kind["pods"]:
            if app in pod["metadata"]["labels"].values():
                pod["spec"]["nodeName"] = node

    return change


def cnpg_spec(**spec: Any) -> Callable[[Objects], None]:
    """Update the spec of the CloudNativePG Cluster."""

    def change(by_kind: Objects) -> None:
        by_kind["clusters.postgresql.cnpg.io"][0]["spec"] |= spec

    return change


def pooler_spec(**spec: Any) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        by_kind["poolers.postgresql.cnpg.io"][0]["spec"] |= spec

    return change


def instance_missing(by_kind: Objects) -> None:
    by_kind["clusters.postgresql.cnpg.io"][0]["status"]["readyInstances"] = 1


def dumped_from(host: str, port: int) -> Callable[[SampleCluster], SampleCluster]:
    """Back up the database through a connection string with this host and port."""
    return with_facts(connections=(("docfast", host, port),))


def set_nodes(*replacements: dict[str, Any]) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        by_kind["nodes"] = list(replacements)

    return change


def kubelet_version(name: str, version: str) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        node = next(node for node in by_kind["nodes"] if node["metadata"]["name"] == name)
        node["status"]["nodeInfo"]["kubeletVersion"] = version

    return change


def nodes_not_ready(*names: str) -> Callable[[Objects], None]:

    def change(by_kind: Objects) -> None:
        for node in by_kind["nodes"]:
            if node["metadata"]["name"] in names:
                node["status"]["conditions"] = [{"type": "Ready", "status": "Unknown"}]

    return change


def server_args(args: list[str]) -> Callable[[Objects], None]:
    """Set the k3s arguments of every server."""

    def change(by_kind: Objects) -> None:
        for node in by_kind["nodes"]:
            if "node-role.kubernetes.io/etcd" in node["metadata"]["labels"]:
                node["metadata"]["annotations"]["k3s.io/node-args"] = json.dumps(["server", *args])

    return change


def health_check(**fields: int) -> Callable[[Project], None]:

    def change(project: Project) -> None:
        for service in project["load_balancers"][0]["services"]:
            service["health_check"] |= fields

    return change


def update_servers(**fields: Any) -> Callable[[Project], None]:
    """Set the same fields on every Hetzner server."""

    def change(project: Project) -> None:
        for server in project["servers"]:
            server.update(fields)

    return change


def open_port(port: str, protocol: str = "tcp") -> Callable[[Project], None]:
    """Open a port of the first server to the internet."""

    def change(project: Project) -> None:
        rule = {"direction": "in", "protocol": protocol, "port": port, "source_ips": ["0.0.0.0/0"]}
        project["firewalls"][0]["rules"].append(rule)
        project["firewalls"][0]["applied_to"] = [{"type": "server", "server": {"id": 2}}]
        project["firewalls"].append(
            {
                "id": 2,
                "rules": [],
                "applied_to": [{"type": "label_selector", "label_selector": {"selector": "!elsewhere"}}],
            }
        )

    return change


def balancer_targets(*ids: int) -> Callable[[Project], None]:

    def change(project: Project) -> None:
        project["load_balancers"][0]["targets"] = [{"type": "server", "server": {"id": server_id}} for server_id in ids]

    return change


def dns_record(**fields: Any) -> Callable[[Project], None]:
    """Update the DNS record that points to the load balancer."""

    def change(project: Project) -> None:
        project["zones"][0]["rrsets"][0] |= fields

    return change


def enable_proxy_protocol(project: Project) -> None:
    for service in project["load_balancers"][0]["services"]:
        service["proxyprotocol"] = True


def with_facts(**fields: Any) -> Callable[[SampleCluster], SampleCluster]:
    return lambda snapshot: replace(snapshot, **fields)


def single_replica(name: str, app: str) -> Callable[[Objects], None]:
    """Scale a Deployment to one replica and remove its other pods."""

    def change(by_kind: Objects) -> None:
        scale(name, 1)(by_kind)
        first = next(pod for pod in by_kind["pods"] if app in pod["metadata"]["labels"].values())
        by_kind["pods"] = [pod for pod in by_kind["pods"] if app not in pod["metadata"]["labels"].values()] + [first]

    return change


def config_map(name: str, **data: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "docfast"}, "data": data}


def nginx() -> dict[str, Any]:
    """Return a single-replica ingress controller that uses a host port."""
    controller = workload("Deployment", "ingress-nginx", "controller", 1)
    controller["spec"]["template"]["spec"]["containers"][0]["ports"] = [{"containerPort": 443, "hostPort": 443}]
    return controller
