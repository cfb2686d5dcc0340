"""Changes that make a test cluster violate audit rules.

Most helpers return a function that modifies the cluster's objects, its Hetzner project or its snapshot.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from tests.unit.posture_cluster import workload

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.posture.snapshot import Snapshot
    from tests.unit.posture_cluster import Objects

    Project = dict[str, list[dict[str, Any]]]


def nothing(_: Any) -> None:
    ...


@dataclass(frozen=True)
class Case:
    """Changes that violate a rule, and the objects that its findings must name."""

    rule: str
    named: tuple[str, ...]
    objects: Callable[[Objects], object] = nothing
    project: Callable[[Project], object] = nothing
    known: Callable[[Snapshot], Snapshot] = lambda snapshot: snapshot


def put(kind: str, *objects: dict[str, Any]) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        listed.setdefault(kind, []).extend(objects)

    return change


def both(*changes: Callable[[Objects], None]) -> Callable[[Objects], None]:
    """Apply several changes in order."""

    def change(listed: Objects) -> None:
        for apply in changes:
            apply(listed)

    return change


def deployment(name: str) -> Callable[[Objects], dict[str, Any]]:
    return lambda listed: next(item for item in listed["deployments.apps"] if item["metadata"]["name"] == name)


def pod_spec(name: str, **fields: Any) -> Callable[[Objects], None]:
    """Set fields in a Deployment's pod spec; None removes a field."""

    def change(listed: Objects) -> None:
        spec = deployment(name)(listed)["spec"]["template"]["spec"]
        for key, value in fields.items():
            if value is None:
                spec.pop(key, None)
            else:
                spec[key] = value

    return change


def container(name: str, **fields: Any) -> Callable[[Objects], None]:
    """Set fields in a Deployment's first container; None removes a field."""

    def change(listed: Objects) -> None:
        first = deployment(name)(listed)["spec"]["template"]["spec"]["containers"][0]
        for key, value in fields.items():
            if value is None:
                first.pop(key, None)
            else:
                first[key] = value

    return change


def scaled(name: str, count: int) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        deployment(name)(listed)["spec"]["replicas"] = count

    return change


def moved(app: str, where: str) -> Callable[[Objects], None]:
    """Move all pods that have the label value ``app`` to one node."""

    def change(listed: Objects) -> None:
        for pod in listed["pods"]:
            if app in pod["metadata"]["labels"].values():
                pod["spec"]["nodeName"] = where

    return change


def cluster(**spec: Any) -> Callable[[Objects], None]:
    """Update the spec of the CloudNativePG Cluster."""

    def change(listed: Objects) -> None:
        listed["clusters.postgresql.cnpg.io"][0]["spec"] |= spec

    return change


def pooler(**spec: Any) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        listed["poolers.postgresql.cnpg.io"][0]["spec"] |= spec

    return change


def instance_missing(listed: Objects) -> None:
    listed["clusters.postgresql.cnpg.io"][0]["status"]["readyInstances"] = 1


def dumped_from(host: str, port: int) -> Callable[[Snapshot], Snapshot]:
    """Back up the database through a connection string with this host and port."""
    return kept(connections=(("docfast", host, port),))


def nodes(*wanted: dict[str, Any]) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        listed["nodes"] = list(wanted)

    return change


def kubelet(name: str, version: str) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        node = next(node for node in listed["nodes"] if node["metadata"]["name"] == name)
        node["status"]["nodeInfo"]["kubeletVersion"] = version

    return change


def away(*names: str) -> Callable[[Objects], None]:

    def change(listed: Objects) -> None:
        for node in listed["nodes"]:
            if node["metadata"]["name"] in names:
                node["status"]["conditions"] = [{"type": "Ready", "status": "Unknown"}]

    return change


def told(words: list[str]) -> Callable[[Objects], None]:
    """Set the k3s arguments of every server."""

    def change(listed: Objects) -> None:
        for node in listed["nodes"]:
            if "node-role.kubernetes.io/etcd" in node["metadata"]["labels"]:
                node["metadata"]["annotations"]["k3s.io/node-args"] = json.dumps(["server", *words])

    return change


def health(**checked: int) -> Callable[[Project], None]:

    def change(project: Project) -> None:
        for service in project["load_balancers"][0]["services"]:
            service["health_check"] |= checked

    return change


def servers(**fields: Any) -> Callable[[Project], None]:
    """Set the same fields on every Hetzner server."""

    def change(project: Project) -> None:
        for server in project["servers"]:
            server.update(fields)

    return change


def let_in(port: str, protocol: str = "tcp") -> Callable[[Project], None]:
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


def target(*ids: int) -> Callable[[Project], None]:

    def change(project: Project) -> None:
        project["load_balancers"][0]["targets"] = [{"type": "server", "server": {"id": server_id}} for server_id in ids]

    return change


def record(**fields: Any) -> Callable[[Project], None]:
    """Update the DNS record that points to the load balancer."""

    def change(project: Project) -> None:
        project["zones"][0]["rrsets"][0] |= fields

    return change


def proxied(project: Project) -> None:
    for service in project["load_balancers"][0]["services"]:
        service["proxyprotocol"] = True


def kept(**fields: Any) -> Callable[[Snapshot], Snapshot]:

    def change(known: Snapshot) -> Snapshot:
        assert known.backups is not None
        return replace(known, backups=replace(known.backups, **fields))

    return change


def seen(**fields: Any) -> Callable[[Snapshot], Snapshot]:
    return lambda snapshot: replace(snapshot, **fields)


def alone(name: str, app: str) -> Callable[[Objects], None]:
    """Scale a Deployment to one replica and remove its other pods."""

    def change(listed: Objects) -> None:
        scaled(name, 1)(listed)
        first = next(pod for pod in listed["pods"] if app in pod["metadata"]["labels"].values())
        listed["pods"] = [pod for pod in listed["pods"] if app not in pod["metadata"]["labels"].values()] + [first]

    return change


def config_map(name: str, **data: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "docfast"}, "data": data}


def nginx() -> dict[str, Any]:
    """Return a single-replica ingress controller that uses a host port."""
    controller = workload("Deployment", "ingress-nginx", "controller", 1)
    controller["spec"]["template"]["spec"]["containers"][0]["ports"] = [{"containerPort": 443, "hostPort": 443}]
    return controller
