"""Violations of every audit rule, with the objects that the findings must name."""

from __future__ import annotations

from datetime import timedelta

from drkit.availability.audit.snapshot import CertificateInfo, EtcdUsage, ReplicationLag
from drkit.cluster.declared_patches import CONFLICT, DRIFTED, REFUSED, UNCHANGED, PatchResult
from drkit.cluster.kube.object_diff import CHANGED, FieldChange, ObjectChange
from drkit.common.values import Ref
from tests.support.audit.cluster_changes import (
    Case,
    add_objects,
    balancer_targets,
    cnpg_spec,
    combine,
    config_map,
    container,
    dns_record,
    dumped_from,
    enable_proxy_protocol,
    health_check,
    instance_missing,
    kubelet_version,
    move_pods,
    nginx,
    nodes_not_ready,
    open_port,
    pod_spec,
    pooler_spec,
    server_args,
    set_nodes,
    single_replica,
    update_servers,
    with_facts,
)
from tests.support.audit.reference_cluster import NOW, PLANS, POLICIES, budget, claim, node, pods, upgrade_plan, volume

OPERATOR = "cnpg-controller-manager"
SERVER = "Node k3s-mgr"
AGENT = "Node k3s-w1"
APP = "Deployment docfast/docfast"
DNS = "Deployment kube-system/coredns"
LB = "load balancer k3s-lb"
DB = "Cluster postgres/main-db"
POOLER = "Pooler postgres/main-db-pooler"
GB = 1024**3
REPLICA_DRIFT = ObjectChange("apps/deployments", "a", "b", CHANGED, (FieldChange("spec.replicas", CHANGED, "1", "3"),))
CERTIFICATE = "k3s-mgr: tls/etcd/client.crt"

CASES = [
    Case("one-server", (SERVER,), set_nodes(node("k3s-mgr", "10.0.0.2", server=True), node("k3s-w1", "10.0.0.3"))),
    Case(
        "etcd-even-members",
        ("etcd",),
        set_nodes(*(node(name, "10.0.0.2", server=True, etcd=True) for name in ("k3s-mgr", "k3s-s1"))),
    ),
    Case("etcd-without-margin", ("etcd",), nodes_not_ready("k3s-s1")),
    Case("node-not-ready", (AGENT,), nodes_not_ready("k3s-w1")),
    Case("servers-in-one-place", ("control plane",), project=update_servers(location={"name": "nbg1"})),
    Case(
        "servers-may-share-a-host",
        ("control plane",),
        project=update_servers(placement_group=None, location={"name": "nbg1"}),
    ),
    Case(
        "worker-has-server-token", ("server token",), change_snapshot=with_facts(workers_with_server_token=("k3s-w1",))
    ),
    Case("sqlite", ("datastore",), change_snapshot=with_facts(datastore="sqlite")),
    Case("version-skew", (AGENT,), kubelet_version("k3s-w1", "v1.35.0+k3s1")),
    Case("version-skew", (AGENT,), kubelet_version("k3s-w1", "v1.30.9+k3s1")),
    Case("version-skew", (SERVER,), kubelet_version("k3s-mgr", "v1.36.1+k3s1")),
    Case(
        "etcd-near-quota",
        ("etcd of k3s-mgr",),
        change_snapshot=with_facts(etcd=(EtcdUsage("k3s-mgr", GB * 3 // 2, GB, 2 * GB),)),
    ),
    Case(
        "etcd-fragmented",
        ("etcd of k3s-mgr",),
        change_snapshot=with_facts(etcd=(EtcdUsage("k3s-mgr", GB, GB // 10, 8 * GB),)),
    ),
    Case("etcd-across-clouds", ("etcd",), server_args(["--vpn-auth=********"])),
    Case(
        "etcd-across-clouds",
        ("etcd",),
        project=lambda project: project["servers"][-1].update(location={"name": "ash", "network_zone": "us-east"}),
    ),
    Case("dns-one-replica", (DNS,), single_replica("coredns", "kube-dns")),
    Case(
        "operator-one-replica",
        (f"Deployment cnpg-system/{OPERATOR}",),
        single_replica(OPERATOR, OPERATOR),
    ),
    Case(
        "ingress-one-replica",
        ("Deployment ingress-nginx/controller",),
        combine(add_objects("deployments.apps", nginx()), add_objects("pods", *pods(nginx(), "k3s-w1"))),
    ),
    Case("workload-one-replica", (APP,), single_replica("docfast", "docfast")),
    Case(
        "pooler-one-replica",
        (POOLER,),
        pooler_spec(instances=1),
    ),
    Case("pods-on-one-node", (APP,), move_pods("docfast", "k3s-w1")),
    Case("no-spread", (APP,), pod_spec("docfast", affinity=None)),
    Case("instances-may-share-a-node", (DB,), cnpg_spec(affinity={"enablePodAntiAffinity": False})),
    Case("poolers-on-one-node", (POOLER,), move_pods("main-db-pooler", "k3s-w1")),
    Case("server-takes-workloads", (SERVER,), lambda listed: listed["nodes"][0]["spec"].update(taints=[])),
    Case(
        "dns-on-only-server",
        (DNS,),
        set_nodes(node("k3s-mgr", "10.0.0.2", server=True), node("k3s-w1", "10.0.0.3"), node("k3s-w2", "10.0.0.4")),
    ),
    Case("node-loss-noticed-late", ("kube-controller-manager",), server_args([])),
    Case(
        "node-grace-too-short",
        ("kube-controller-manager",),
        server_args(["--kube-controller-manager-arg", "node-monitor-grace-period=10s"]),
    ),
    Case("evicted-late", (APP,), pod_spec("docfast", tolerations=None)),
    Case("evicted-late", (APP,), pod_spec("docfast", tolerations=[{"operator": "Exists"}])),
    Case("no-readiness-probe", (APP,), container("docfast", readinessProbe=None)),
    Case("slow-readiness-probe", (APP,), container("docfast", readinessProbe={"tcpSocket": {"port": 80}})),
    Case(
        "liveness-before-readiness",
        (APP,),
        container("docfast", livenessProbe={"tcpSocket": {"port": 80}, "periodSeconds": 1}),
    ),
    Case("failover-delayed", (DB,), cnpg_spec(failoverDelay=30)),
    Case(
        "pooler-reconnects-late",
        (POOLER,),
        pooler_spec(pgbouncer={"poolMode": "session"}),
    ),
    Case("no-disruption-budget", (APP,), lambda listed: listed["poddisruptionbudgets.policy"].pop(0)),
    Case(
        "disruption-budget-impossible",
        ("PodDisruptionBudget docfast/docfast",),
        lambda listed: listed["poddisruptionbudgets.policy"][0]["spec"].update(maxUnavailable=0),
    ),
    Case(
        "disruption-budget-impossible",
        ("PodDisruptionBudget docfast/least",),
        add_objects("poddisruptionbudgets.policy", budget("docfast", "least", "docfast", minAvailable="51%")),
    ),
    Case(
        "disruption-budget-idle",
        ("PodDisruptionBudget docfast/old",),
        add_objects("poddisruptionbudgets.policy", budget("docfast", "old", "renamed")),
    ),
    Case("balancer-checks-slow", (LB,), project=health_check(interval=15, timeout=10)),
    Case("balancer-one-target", (LB,), project=balancer_targets(3)),
    Case("balancer-targets", (LB,), project=balancer_targets(3)),
    Case("balancer-targets", (LB,), project=balancer_targets(2, 3, 4)),
    Case("proxy-protocol", (LB,), project=enable_proxy_protocol),
    Case("proxy-protocol", (LB,), add_objects("configmaps", config_map("nginx", **{"use-proxy-protocol": "true"}))),
    Case(
        "dns-bypasses-balancer",
        ("name docfast.example",),
        project=dns_record(records=[{"value": "192.0.2.3"}]),
    ),
    Case("dns-long-ttl", ("A record docfast.example",), project=dns_record(ttl=86400)),
    Case("postgres-one-instance", (DB,), cnpg_spec(instances=1)),
    Case(
        "postgres-instances-on-one-node",
        (DB,),
        combine(cnpg_spec(affinity={"podAntiAffinityType": "preferred"}), move_pods("main-db", "k3s-w1")),
    ),
    Case(
        "postgres-instance-missing",
        (DB,),
        instance_missing,
    ),
    Case("postgres-asynchronous", (DB,), cnpg_spec(postgresql={})),
    Case("postgres-writes-stall", (DB,), server_args(["server"])),
    Case(
        "postgres-operator-version",
        (f"Deployment cnpg-system/{OPERATOR}",),
        container(OPERATOR, image="ghcr.io/cloudnative-pg/cloudnative-pg:1.31.0"),
    ),
    Case("postgres-barman-in-tree", (DB,), cnpg_spec(backup={"barmanObjectStore": {"destinationPath": "s3://a"}})),
    Case("postgres-writes-block", (DB,), cnpg_spec(postgresql={"synchronous": {"method": "any", "number": 1}})),
    Case(
        "postgres-isolated-primary",
        (DB,),
        cnpg_spec(probes={"liveness": {"isolationCheck": {"enabled": False}}}),
    ),
    Case(
        "postgres-isolated-primary",
        (DB,),
        container("cnpg-controller-manager", image="ghcr.io/cloudnative-pg/cloudnative-pg:1.25.1"),
    ),
    Case(
        "postgres-isolated-primary",
        (DB,),
        container("cnpg-controller-manager", image=f"ghcr.io/cloudnative-pg/cloudnative-pg:1.25.1@sha256:{'0f' * 32}"),
    ),
    Case("postgres-replication-lag", ("postgres/main-db, main-db-2",), change_snapshot=with_facts(replication=())),
    Case(
        "postgres-replication-lag",
        ("postgres/main-db, main-db-2",),
        change_snapshot=with_facts(
            replication=(ReplicationLag(Ref("postgres", "main-db"), "main-db-2", 0.1, 64 * 1024 * 1024),)
        ),
    ),
    Case(
        "backup-through-pooler",
        ("database docfast",),
        change_snapshot=dumped_from("main-db-pooler.postgres", 5432),
    ),
    Case("backup-through-pooler", ("database docfast",), change_snapshot=dumped_from("10.0.0.7", 6432)),
    Case(
        "volume-not-replicated",
        ("PersistentVolumeClaim docfast/uploads",),
        combine(
            add_objects("persistentvolumes", volume("pvc-9", "docfast", "uploads")),
            add_objects("persistentvolumeclaims", claim("docfast", "uploads", "pvc-9")),
        ),
    ),
    *(
        Case("image-only-in-cluster", (APP,), container("docfast", image=f"{registry}/docfast:1"))
        for registry in ("localhost:30500", "registry.tools.svc.cluster.local:5000")
    ),
    Case(
        "image-only-in-cluster",
        (APP,),
        container("docfast", image="10.0.0.3:5000/docfast", imagePullPolicy="Always"),
        change_snapshot=with_facts(saved_images=frozenset({"10.0.0.3:5000/docfast:latest"})),
    ),
    Case("no-firewall", ("server k3s-mgr",), project=lambda project: project["firewalls"][0]["applied_to"].pop(0)),
    Case("api-open-to-the-world", ("server k3s-mgr",), project=open_port("6443")),
    Case("ssh-open-to-the-world", ("server k3s-mgr",), project=open_port("22")),
    Case("firewall-hole", ("server k3s-mgr",) * 2, project=open_port("2379-2380")),
    Case("firewall-hole", ("server k3s-mgr",), project=open_port("8472", "udp")),
    Case(
        "network-nearly-full",
        ("network k3s",),
        project=lambda project: project["networks"][0].update(servers=list(range(90))),
    ),
    Case(
        "k3s-certificate-expiring",
        ("k3s-mgr: client-admin.crt",),
        change_snapshot=with_facts(
            certificates=(
                CertificateInfo("k3s", "k3s-mgr: client-admin.crt", NOW + timedelta(days=29), node="k3s-mgr"),
            )
        ),
    ),
    Case(
        "etcd-certificate-expiring",
        (CERTIFICATE,),
        change_snapshot=with_facts(
            certificates=(CertificateInfo("etcd", CERTIFICATE, NOW - timedelta(days=1), node="k3s-mgr"),)
        ),
    ),
    Case(
        "authority-expiring",
        ("k3s-mgr: tls/etcd/server-ca.crt", "k3s-mgr: tls/server-ca.crt"),
        change_snapshot=with_facts(
            certificates=(
                CertificateInfo("k3s-authority", "k3s-mgr: tls/server-ca.crt", NOW + timedelta(days=179)),
                CertificateInfo("etcd-authority", "k3s-mgr: tls/etcd/server-ca.crt", NOW + timedelta(days=2)),
                CertificateInfo("k3s-authority", "k3s-mgr: tls/client-ca.crt", NOW + timedelta(days=181)),
            )
        ),
    ),
    Case(
        "ingress-certificate-expiring",
        ("Secret docfast/late", "Secret docfast/certificate"),
        change_snapshot=with_facts(
            certificates=(
                CertificateInfo("ingress", "Secret docfast/certificate", NOW + timedelta(days=13), namespace="docfast"),
                # Six-day certificates: one that can still be renewed in time, and one that is overdue.
                CertificateInfo("ingress", "Secret docfast/short", NOW + timedelta(days=2), NOW - timedelta(days=4)),
                CertificateInfo(
                    "ingress",
                    "Secret docfast/late",
                    NOW + timedelta(hours=20),
                    NOW - timedelta(hours=140),
                    namespace="docfast",
                ),
            )
        ),
    ),
    Case(
        "patches-drifted",
        ("Deployment kube-system/coredns", "Pooler postgres/main-db-pooler"),
        change_snapshot=with_facts(
            patches=(
                PatchResult(0, "Deployment kube-system/coredns", DRIFTED, REPLICA_DRIFT),
                PatchResult(1, "Deployment cnpg-system/cnpg-controller-manager", UNCHANGED),
                PatchResult(
                    2, "Pooler postgres/main-db-pooler", CONFLICT, REPLICA_DRIFT, owners="kubectl: .spec.instances"
                ),
            )
        ),
    ),
    Case(
        "patches-refused",
        ("PodDisruptionBudget docfast/docfast",),
        change_snapshot=with_facts(
            patches=(PatchResult(0, "PodDisruptionBudget docfast/docfast", REFUSED, reason="object not found"),)
        ),
    ),
    Case("database-open-to-all-pods", (DB, POOLER), lambda by_kind: by_kind[POLICIES].clear()),
    Case(
        "upgrade-takes-all-replicas",
        ("Plan system-upgrade/k3s",),
        lambda by_kind: by_kind.update({PLANS: [upgrade_plan(2)]}),
    ),
    Case("one-provider", ("backups",), change_snapshot=with_facts(vault_locations=("hetzner", "hetzner"))),
]
