"""Realistic Kubernetes and Hetzner objects of the reference cluster, for audit tests to modify."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from drkit.availability.audit.collect_snapshot import read_balancer_checks
from drkit.availability.audit.snapshot import AuditSnapshot, CertificateInfo, EtcdUsage, ReplicationLag
from drkit.cluster.views.cluster import ClusterView
from drkit.common.values import Ref
from tests.support.cluster_views import views_of

Objects = dict[str, list[dict[str, Any]]]
NOW = datetime(2026, 3, 1, 4, 0, tzinfo=UTC)
SERVERS = ("k3s-mgr",)
AGENTS = ("k3s-w1", "k3s-w2")
FAST_EVICTION = [
    {"key": f"node.kubernetes.io/{lost}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
    for lost in ("not-ready", "unreachable")
]
POLICIES = "networkpolicies.networking.k8s.io"
PLANS = "plans.upgrade.cattle.io"


def node(name: str, address: str, *, server: bool = False, etcd: bool = False, args: str = "") -> dict[str, Any]:
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/arch": "arm64"}
    if server:
        labels |= {"node-role.kubernetes.io/control-plane": "true", "node-role.kubernetes.io/master": "true"}
    if etcd:
        labels["node-role.kubernetes.io/etcd"] = "true"

    default = '["server"]' if server else '["agent"]'
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": name,
            "uid": f"uid-{name}",
            "labels": labels,
            "annotations": {"k3s.io/node-args": args or default, "k3s.io/internal-ip": address},
        },
        "spec": {
            "podCIDR": "10.42.0.0/24",
            "podCIDRs": ["10.42.0.0/24"],
            "providerID": f"k3s://{name}",
            "taints": [{"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}] if server else [],
        },
        "status": {
            "addresses": [{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}],
            "capacity": {"cpu": "2", "memory": "3915032Ki", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}],
            "nodeInfo": {
                "kubeletVersion": "v1.34.4+k3s1",
                "osImage": "Debian GNU/Linux 13 (trixie)",
                "architecture": "arm64",
                "containerRuntimeVersion": "containerd://2.1.5-k3s1",
            },
        },
    }


def workload(kind: str, namespace: str, name: str, replicas: int = 2, **pod: Any) -> dict[str, Any]:
    """Return a single-container Deployment, StatefulSet or DaemonSet; ``pod`` overrides the pod spec."""
    labels = {"app": name}
    container = {
        "name": "app",
        "image": f"registry.example/{name}:1.0",
        "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
        "readinessProbe": {
            "httpGet": {"path": "/", "port": 8080, "scheme": "HTTP"},
            "periodSeconds": 5,
            "failureThreshold": 2,
            "timeoutSeconds": 1,
            "successThreshold": 1,
        },
        "livenessProbe": {
            "httpGet": {"path": "/", "port": 8080, "scheme": "HTTP"},
            "periodSeconds": 10,
            "failureThreshold": 3,
            "timeoutSeconds": 1,
            "successThreshold": 1,
        },
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
    }

    spec = {
        "containers": [container],
        "restartPolicy": "Always",
        "terminationGracePeriodSeconds": 30,
        "tolerations": copy.deepcopy(FAST_EVICTION),
        "affinity": {
            "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [
                    {
                        "weight": 100,
                        "podAffinityTerm": {
                            "topologyKey": "kubernetes.io/hostname",
                            "labelSelector": {"matchLabels": dict(labels)},
                        },
                    }
                ]
            }
        },
    } | pod

    counts = {"desiredNumberScheduled": replicas} if kind == "DaemonSet" else {"replicas": replicas}
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace, "labels": dict(labels), "uid": f"uid-{name}"},
        "spec": {
            **({} if kind == "DaemonSet" else {"replicas": replicas}),
            "selector": {"matchLabels": dict(labels)},
            "template": {"metadata": {"labels": dict(labels)}, "spec": spec},
        },
        "status": {**counts, "readyReplicas": replicas, "observedGeneration": 1},
    }


def pod(namespace: str, name: str, node_name: str, labels: Mapping[str, str]) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace, "labels": dict(labels), "uid": f"uid-{name}"},
        "spec": {"nodeName": node_name, "containers": [{"name": "app", "image": "registry.example/app:1.0"}]},
        "status": {"phase": "Running", "podIP": "10.42.1.5", "conditions": [{"type": "Ready", "status": "True"}]},
    }


def pods(owner: dict[str, Any], *node_names: str) -> list[dict[str, Any]]:
    """Return one Pod of the workload for each given node."""
    labels = owner["spec"]["template"]["metadata"]["labels"]
    meta = owner["metadata"]
    return [
        pod(meta["namespace"], f"{meta['name']}-{node_name}{n}", node_name, labels)
        for n, node_name in enumerate(node_names)
    ]


def service(namespace: str, name: str, selector: Mapping[str, str], **extra: Any) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "type": "ClusterIP",
            "clusterIP": "10.43.7.7",
            "selector": dict(selector),
            "ports": [{"name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP"}],
            **extra,
        },
    }


def ingress(namespace: str, name: str, host: str, backend: str) -> dict[str, Any]:
    destination = {"service": {"name": backend, "port": {"name": "http"}}}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "ingressClassName": "traefik",
            "tls": [{"hosts": [host], "secretName": "certificate"}],
            "rules": [{"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": destination}]}}],
        },
    }


def budget(namespace: str, name: str, app: str, **spec: Any) -> dict[str, Any]:
    """Return a PodDisruptionBudget, by default with ``maxUnavailable: 1``."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"selector": {"matchLabels": {"app": app}}, **(spec or {"maxUnavailable": 1})},
        "status": {"disruptionsAllowed": 1, "expectedPods": 2, "currentHealthy": 2, "desiredHealthy": 1},
    }


def postgres(namespace: str = "postgres", name: str = "main-db", instances: int = 2) -> dict[str, Any]:
    """Return a CloudNativePG Cluster."""
    return {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Cluster",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "instances": instances,
            "imageName": "ghcr.io/cloudnative-pg/postgresql:17.4",
            "storage": {"size": "10Gi", "storageClass": "local-path"},
            "postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}},
            "affinity": {
                "enablePodAntiAffinity": True,
                "podAntiAffinityType": "required",
                "tolerations": FAST_EVICTION,
            },
        },
        "status": {
            "currentPrimary": f"{name}-1",
            "targetPrimary": f"{name}-1",
            "instanceNames": [f"{name}-{n + 1}" for n in range(instances)],
            "instances": instances,
            "readyInstances": instances,
            "phase": "Cluster in healthy state",
        },
    }


def instance(name: str, number: int, node_name: str, namespace: str = "postgres") -> dict[str, Any]:
    """Return a Pod of a CloudNativePG Cluster; instance 1 is the primary."""
    role = "primary" if number == 1 else "replica"
    labels = {"cnpg.io/cluster": name, "cnpg.io/podRole": "instance", "cnpg.io/instanceRole": role}
    return pod(namespace, f"{name}-{number}", node_name, labels)


def pooler(namespace: str = "postgres", name: str = "main-db-pooler", **parameters: str) -> dict[str, Any]:
    """Return a Pooler for the Cluster ``main-db``."""
    return {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Pooler",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "cluster": {"name": "main-db"},
            "instances": 2,
            "type": "rw",
            "pgbouncer": {"poolMode": "transaction", "parameters": dict(parameters)},
        },
        "status": {"instances": 2},
    }


def reference() -> Objects:
    """Return the objects of the three-node reference cluster."""
    app = workload("Deployment", "docfast", "docfast")

    dns = workload("Deployment", "kube-system", "coredns", 3)
    dns["spec"]["template"]["metadata"]["labels"] |= {"k8s-app": "kube-dns"}

    operator = workload("Deployment", "cnpg-system", "cnpg-controller-manager")
    operator["metadata"]["labels"]["app.kubernetes.io/name"] = "cloudnative-pg"
    operator["spec"]["template"]["spec"]["containers"][0] |= {
        "image": "ghcr.io/cloudnative-pg/cloudnative-pg:1.25.1",
        "args": ["controller", "--leader-elect", "--webhook-port=9443"],
    }

    traefik = workload("DaemonSet", "kube-system", "traefik")
    traefik["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = "traefik"

    pooled = {"cnpg.io/poolerName": "main-db-pooler", "cnpg.io/cluster": "main-db", "cnpg.io/podRole": "pooler"}
    return {
        "nodes": [
            node("k3s-mgr", "10.0.0.2", server=True, etcd=True, args='["server","--cluster-init"]'),
            node("k3s-w1", "10.0.0.3"),
            node("k3s-w2", "10.0.0.4"),
        ],
        "deployments.apps": [app, dns, operator],
        "daemonsets.apps": [traefik],
        "statefulsets.apps": [],
        "pods": [
            *pods(app, "k3s-w1", "k3s-w2"),
            *pods(dns, "k3s-mgr", "k3s-w1", "k3s-w2"),
            *pods(operator, "k3s-w1", "k3s-w2"),
            *pods(traefik, "k3s-w1", "k3s-w2"),
            instance("main-db", 1, "k3s-w2"),
            instance("main-db", 2, "k3s-w1"),
            pod("postgres", "main-db-pooler-a", "k3s-w1", pooled),
            pod("postgres", "main-db-pooler-b", "k3s-w2", pooled),
        ],
        "services": [service("docfast", "docfast", {"app": "docfast"})],
        "ingresses.networking.k8s.io": [ingress("docfast", "docfast", "docfast.example", "docfast")],
        "poddisruptionbudgets.policy": [budget("docfast", "docfast", "docfast")],
        "clusters.postgresql.cnpg.io": [postgres()],
        "poolers.postgresql.cnpg.io": [pooler()],
        "leases.coordination.k8s.io": [],
        "configmaps": [],
    }


def hetzner() -> dict[str, list[dict[str, Any]]]:
    """Return the reference cluster's resources in the format of the Hetzner API."""
    servers = [
        {
            "id": number,
            "name": name,
            "labels": {},
            "location": {"name": "nbg1", "network_zone": "eu-central"},
            "public_net": {"ipv4": {"ip": f"192.0.2.{number}"}, "ipv6": None, "firewalls": []},
            "private_net": [{"network": 7, "ip": f"10.0.0.{number}"}],
        }
        for number, name in enumerate((*SERVERS, *AGENTS), 2)
    ]

    check = {"protocol": "tcp", "port": 443, "interval": 15, "timeout": 10, "retries": 3}
    balancer = {
        "id": 31,
        "name": "k3s-lb",
        "algorithm": {"type": "round_robin"},
        "public_net": {"enabled": True, "ipv4": {"ip": "203.0.113.9"}, "ipv6": {"ip": "2001:db8::9"}},
        "private_net": [{"network": 7, "ip": "10.0.0.9"}],
        "targets": [{"type": "server", "server": {"id": number}, "use_private_ip": True} for number in (3, 4)],
        "services": [
            {
                "protocol": "tcp",
                "listen_port": port,
                "destination_port": port,
                "proxyprotocol": False,
                "health_check": {**check, "port": port},
            }
            for port in (80, 443)
        ],
    }

    zone = {
        "id": 5,
        "name": "docfast.example",
        "ttl": 3600,
        "rrsets": [{"name": "@", "type": "A", "ttl": 300, "records": [{"value": "203.0.113.9"}]}],
    }

    return {"servers": servers, "load_balancers": [balancer], "zones": [zone], "firewalls": [], "networks": []}


@dataclass(frozen=True, kw_only=True)
class SampleCluster(AuditSnapshot):
    """A snapshot that keeps its documents. After changing them in place, ``replace`` it to renew the views."""

    hetzner: dict[str, Any]
    listed: Mapping[str, tuple[dict[str, Any], ...]]

    def __post_init__(self) -> None:
        vars(self).update(vars(ClusterView().with_objects(views_of(self.listed))))
        vars(self).update(balancer_checks=tuple(read_balancer_checks(self)))

    def objects(self, kind: str) -> tuple[dict[str, Any], ...]:
        return self.listed.get(kind, ())


def snapshot(
    change: Callable[[Objects], object] = lambda _: None,
    change_project: Callable[[dict[str, list[dict[str, Any]]]], object] = lambda _: None,
    **fields: Any,
) -> SampleCluster:
    """Return the reference cluster with changes applied to its objects and its Hetzner project."""
    listed = reference()
    project = hetzner()
    change(listed)
    change_project(project)
    objects = {kind: tuple(items) for kind, items in listed.items()}
    return SampleCluster(**{"taken": NOW, "listed": objects, "hetzner": project, **fields})


def claim(namespace: str, name: str, volume: str, **labels: str) -> dict[str, Any]:
    """Return a bound PersistentVolumeClaim."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": namespace, "labels": dict(labels)},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "volumeName": volume},
        "status": {"phase": "Bound", "capacity": {"storage": "10Gi"}},
    }


def volume(name: str, namespace: str, claim_name: str) -> dict[str, Any]:
    """Return a local-path PersistentVolume."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": "10Gi"},
            "hostPath": {"path": f"/var/lib/rancher/k3s/storage/{name}", "type": "DirectoryOrCreate"},
            "claimRef": {"kind": "PersistentVolumeClaim", "namespace": namespace, "name": claim_name},
            "storageClassName": "local-path",
        },
        "status": {"phase": "Bound"},
    }


def network_policy(*rules: Mapping[str, Any]) -> dict[str, Any]:
    """Return a policy for all pods in the namespace of the databases."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "databases", "namespace": "postgres"},
        "spec": {"podSelector": {}, "ingress": list(rules)},
    }


def upgrade_plan(concurrency: int, operator: str = "DoesNotExist", **spec: Any) -> dict[str, Any]:
    """Return a Plan for the agents or, with the operator ``Exists``, for the servers."""
    nodes = {"matchExpressions": [{"key": "node-role.kubernetes.io/control-plane", "operator": operator}]}
    return {
        "apiVersion": "upgrade.cattle.io/v1",
        "kind": "Plan",
        "metadata": {"name": "k3s", "namespace": "system-upgrade"},
        "spec": {"concurrency": concurrency, "nodeSelector": nodes, **spec},
    }


def _harden_objects(by_kind: Objects) -> None:
    """Use three servers, fast node failure detection, spread pods and disruption budgets."""
    quick = '["server","--kube-controller-manager-arg=node-monitor-grace-period=20s"]'
    for name, address in (("k3s-s1", "10.0.0.5"), ("k3s-s2", "10.0.0.6")):
        by_kind["nodes"].append(node(name, address, server=True, etcd=True, args=quick))
    by_kind["nodes"][0] = node("k3s-mgr", "10.0.0.2", server=True, etcd=True, args=quick)

    app, dns, operator = by_kind["deployments.apps"]
    labels = dns["spec"]["template"]["metadata"]["labels"]
    dns["spec"]["selector"]["matchLabels"] = {"k8s-app": "kube-dns"}
    by_kind["pods"] = [item for item in by_kind["pods"] if item["metadata"]["labels"].get("app") != "coredns"]
    by_kind["pods"] += [
        pod("kube-system", f"coredns-{node_name}", node_name, labels) for node_name in ("k3s-mgr", "k3s-w1", "k3s-w2")
    ]

    operator["spec"]["template"]["spec"]["containers"][0]["image"] = "ghcr.io/cloudnative-pg/cloudnative-pg:1.27.1"
    by_kind["poddisruptionbudgets.policy"] += [
        budget("kube-system", "coredns", "coredns"),
        budget("cnpg-system", "operator", "cnpg-controller-manager"),
    ]

    by_kind["poolers.postgresql.cnpg.io"] = [pooler(server_login_retry="1", server_connect_timeout="3")]

    by_kind["persistentvolumes"] = [volume("pvc-1", "postgres", "main-db-1")]
    by_kind["persistentvolumeclaims"] = [claim("postgres", "main-db-1", "pvc-1", **{"cnpg.io/cluster": "main-db"})]

    by_kind["helmchartconfigs.helm.cattle.io"] = []
    clients = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "docfast"}}}
    by_kind[POLICIES] = [network_policy({"from": [clients, {"podSelector": {}}]}, {"ports": [{"port": 9187}]})]
    by_kind[PLANS] = [upgrade_plan(1)]

    by_kind["configmaps"] = [
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "settings", "namespace": "docfast"},
            "data": {"title": "DocFast", "tokenizer": "simple", "password_file": "/run/secrets/password"},
        }
    ]

    assert app["spec"]["replicas"] == 2


def _harden_project(project: dict[str, list[dict[str, Any]]]) -> None:
    """Use fast health checks, a firewall, a placement group and several locations."""
    for balancer in project["load_balancers"]:
        for listener in balancer["services"]:
            listener["health_check"] |= {"interval": 3, "timeout": 1, "retries": 3}

    template = project["servers"][0]
    for number, name in ((5, "k3s-s1"), (6, "k3s-s2")):
        private = [{"network": 7, "ip": f"10.0.0.{number}"}]
        public: dict[str, Any] = {"ipv4": {"ip": f"192.0.2.{number}"}, "ipv6": None, "firewalls": []}
        location = {"name": "fsn1" if number == 5 else "hel1", "network_zone": "eu-central"}
        project["servers"].append(
            {**template, "id": number, "name": name, "private_net": private, "public_net": public, "location": location}
        )

    for server in project["servers"]:
        server["placement_group"] = {"id": 1, "name": "servers", "type": "spread"}

    project["firewalls"] = [
        {
            "id": 1,
            "name": "k3s",
            "rules": [
                {"direction": "in", "protocol": "tcp", "port": "22", "source_ips": ["198.51.100.7/32"]},
                {"direction": "in", "protocol": "tcp", "port": "6443", "source_ips": ["10.0.0.0/16"]},
                {"direction": "in", "protocol": "tcp", "port": "80-443", "source_ips": ["0.0.0.0/0", "::/0"]},
            ],
            "applied_to": [{"type": "server", "server": {"id": server["id"]}} for server in project["servers"]],
        }
    ]
    project["networks"] = [{"id": 7, "name": "k3s", "servers": [2, 3, 4, 5, 6], "load_balancers": [31]}]


def hardened(
    change: Callable[[Objects], object] = lambda _: None,
    change_project: Callable[[dict[str, list[dict[str, Any]]]], object] = lambda _: None,
    **fields: Any,
) -> SampleCluster:
    """Return a cluster that passes every rule, with the given changes applied afterwards."""

    def objects(by_kind: Objects) -> None:
        _harden_objects(by_kind)
        change(by_kind)

    def project(resources: dict[str, list[dict[str, Any]]]) -> None:
        _harden_project(resources)
        change_project(resources)

    defaults: dict[str, Any] = {
        "datastore": "embedded-etcd",
        "etcd": (EtcdUsage("k3s-mgr", 64 * 1024 * 1024, 48 * 1024 * 1024, 2 * 1024**3),),
        "certificates": (
            CertificateInfo("k3s", "k3s-mgr: tls/client-admin.crt", NOW + timedelta(days=200)),
            CertificateInfo("etcd", "k3s-mgr: tls/etcd/client.crt", NOW + timedelta(days=200)),
            CertificateInfo("ingress", "Secret docfast/certificate", NOW + timedelta(days=60)),
        ),
        "replication": (ReplicationLag(Ref("postgres", "main-db"), "main-db-2", 0.02, 8192),),
        "sources": ("datastore", "database/postgres/main-db/docfast"),
        "vault_locations": ("hetzner", "example"),
        "connections": (("billing", "billing-db.example", 5432),),
    }
    return snapshot(objects, project, **{**defaults, **fields})
