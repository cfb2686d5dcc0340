"""Clusters that differ from the reference cluster get no false findings and no harmful fixes."""

from __future__ import annotations

import json
import shlex
import subprocess
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from drkit.availability.audit import k3s_servers
from drkit.availability.audit.run import evaluate_snapshot
from drkit.availability.audit.snapshot import CertificateInfo, EtcdUsage
from drkit.cluster.views.nodes import NodeView
from drkit.config.sections import ClusterConfig
from tests.support.audit.cluster_changes import (
    Project,
    add_objects,
    balancer_targets,
    combine,
    config_map,
    deployment,
    dns_record,
    health_check,
    open_port,
    pod_spec,
    scale,
    server_args,
    single_replica,
    update_servers,
)
from tests.support.audit.findings import rule_findings
from tests.support.audit.reference_cluster import NOW, Objects, hardened, pods, service, snapshot, workload
from tests.support.certificates import Authority
from tests.support.k3s.directory_node import DirectoryNode


def with_api_balancer(project: Project) -> None:
    """Add a load balancer for the Kubernetes API and enable PROXY protocol on the ingress one."""
    (ingress,) = project["load_balancers"]
    for listener in ingress["services"]:
        listener["proxyprotocol"] = True
    api = {
        "id": 32,
        "name": "k3s-api",
        "public_net": {"ipv4": {"ip": "203.0.113.8"}},
        "targets": [{"type": "server", "server": {"id": 2}}],
        "services": [{**ingress["services"][0], "listen_port": 6443, "destination_port": 6443, "proxyprotocol": False}],
    }
    project["load_balancers"].insert(0, api)


def test_ingress_rules_ignore_the_api_load_balancer() -> None:
    cluster = hardened(
        add_objects("configmaps", config_map("nginx", **{"use-proxy-protocol": "true"})), with_api_balancer
    )
    for rule in ("balancer-one-target", "balancer-targets", "proxy-protocol"):
        assert rule_findings(cluster, rule) == ()


def test_dns_fix_points_to_the_ingress_load_balancer() -> None:

    def bypass_balancer(project: Project) -> None:
        with_api_balancer(project)
        dns_record(records=[{"value": "192.0.2.3"}])(project)

    (finding,) = rule_findings(hardened(change_project=bypass_balancer), "dns-bypasses-balancer")
    (line,) = finding.fix.commands
    assert "--record 203.0.113.9 " in line


def test_dns_may_point_to_nodes_without_an_ingress_load_balancer() -> None:

    def by_nodes(project: Project) -> None:
        with_api_balancer(project)
        del project["load_balancers"][1]
        dns_record(records=[{"value": "192.0.2.3"}])(project)

    assert rule_findings(hardened(change_project=by_nodes), "dns-bypasses-balancer") == ()


@pytest.mark.parametrize(("policy", "rules"), [("Cluster", 0), ("Local", 1)])
def test_target_that_forwards_node_port_traffic_is_not_removed(policy: str, rules: int) -> None:
    """Every node serves a NodePort unless ``externalTrafficPolicy`` is Local."""
    ports = [{"port": port, "nodePort": 30000 + port, "protocol": "TCP"} for port in (80, 443)]
    entry = service("kube-system", "traefik", {"app": "traefik"}, type="NodePort", ports=ports)
    entry["spec"]["externalTrafficPolicy"] = policy

    def on_node_ports(project: Project) -> None:
        balancer_targets(2, 3, 4)(project)
        for listener in project["load_balancers"][0]["services"]:
            listener["destination_port"] = 30000 + listener["listen_port"]

    assert len(rule_findings(hardened(add_objects("services", entry), on_node_ports), "balancer-targets")) == rules


@pytest.mark.parametrize(("taints", "rules"), [([{"key": "server", "effect": "NoSchedule"}], 0), ([], 1)])
def test_tainted_server_need_not_be_a_load_balancer_target(taints: list[dict[str, str]], rules: int) -> None:
    """The k3s ingress tolerates the taint and runs on the server too."""

    def everywhere(by_kind: Objects) -> None:
        by_kind["nodes"][0]["spec"]["taints"] = taints
        by_kind["pods"] += pods(workload("DaemonSet", "kube-system", "traefik"), "k3s-mgr")

    assert len(rule_findings(hardened(everywhere), "balancer-targets")) == rules


def test_stateful_workload_gets_no_replica_patch() -> None:
    """Two pods would write to the same files, or split users between a full and an empty volume."""
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "uploads"}}]
    claiming = hardened(combine(single_replica("docfast", "docfast"), pod_spec("docfast", volumes=volumes)))
    store = workload("StatefulSet", "docfast", "store", 1)
    store["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}}]
    for cluster in (claiming, hardened(add_objects("statefulsets.apps", store))):
        (finding,) = rule_findings(cluster, "workload-one-replica")
        assert not finding.fix.patch
        assert "whether it can run twice" in finding.fix.advice


def test_servers_in_different_locations_need_no_placement_group() -> None:
    assert (
        rule_findings(hardened(change_project=update_servers(placement_group=None)), "servers-may-share-a-host") == ()
    )


def test_placement_fix_powers_server_on_again_if_kubectl_fails() -> None:
    """The kubeconfig may point to the server that is off. No other server must be shut down then."""
    same_location = update_servers(placement_group=None, location={"name": "nbg1"})
    (finding,) = rule_findings(hardened(change_project=same_location), "servers-may-share-a-host")
    (line,) = finding.fix.commands
    stubs = 'hcloud() { echo "$2 ${*: -1}"; }; kubectl() { return 1; }; '
    result = subprocess.run(["bash", "-c", stubs + line], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    calls = result.stdout.splitlines()
    assert [call for call in calls if call.startswith("shutdown")] == ["shutdown k3s-mgr"]
    assert "poweron k3s-mgr" in calls


def test_server_may_run_workloads_if_there_is_only_one_agent() -> None:

    def small(by_kind: Objects) -> None:
        by_kind["nodes"] = [node for node in by_kind["nodes"] if node["metadata"]["name"] != "k3s-w2"]
        by_kind["nodes"][0]["spec"]["taints"] = []

    assert rule_findings(hardened(small), "server-takes-workloads") == ()


@pytest.mark.parametrize("rule", ["slow-readiness-probe", "liveness-before-readiness"])
def test_probe_fix_patches_the_container_that_has_the_probe(rule: str) -> None:
    """Patching the sidecar would add a probe without a handler, which the API server rejects."""

    def add_sidecar(by_kind: Objects) -> None:
        containers = deployment("docfast")(by_kind)["spec"]["template"]["spec"]["containers"]
        containers[0] |= {"readinessProbe": {"tcpSocket": {"port": 8080}}}
        containers[0] |= {"livenessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}}
        containers.insert(0, {"name": "sidecar", "image": "registry.example/sidecar:1.0"})

    (finding,) = rule_findings(hardened(add_sidecar), rule)
    (changed,) = finding.fix.patch["spec"]["template"]["spec"]["containers"]
    assert changed["name"] == "app"


def test_unreachable_server_is_reported_while_others_are_audited(monkeypatch: pytest.MonkeyPatch) -> None:

    def read_server(machine: NodeView, cluster: ClusterConfig) -> k3s_servers._K3sServerInspection:
        if machine.name == "k3s-s1":
            return k3s_servers._K3sServerInspection(problem="k3s-s1: connection refused")
        certificate = CertificateInfo("k3s", f"{machine.name}: tls/client-admin.crt", NOW)
        return k3s_servers._K3sServerInspection(
            datastore="embedded-etcd", etcd=EtcdUsage(machine.name, 1, 1, 2), certificates=(certificate,)
        )

    monkeypatch.setattr(k3s_servers, "_inspect_k3s_server", read_server)
    snapshot = k3s_servers.with_k3s_servers(hardened(), ClusterConfig())
    assert (len(snapshot.certificates), snapshot.unknown) == (2, {})
    assert snapshot.limitations == ("k3s-s1: connection refused",)


@pytest.mark.parametrize(("ports", "protocol"), [("10000-20000", "udp"), ("8000-9000", "tcp")])
def test_firewall_rule_opens_ports_for_its_protocol_only(ports: str, protocol: str) -> None:
    """A UDP rule does not expose the kubelet (10250), nor a TCP rule VXLAN (8472)."""
    assert rule_findings(hardened(change_project=open_port(ports, protocol)), "firewall-hole") == ()


def test_new_firewall_opens_load_balancer_destination_ports() -> None:
    """Without a private network the load balancer connects to the public interface."""

    def remove_firewalls(project: Project) -> None:
        project["firewalls"].clear()
        project["load_balancers"][0]["services"][1]["destination_port"] = 30443

    rules = json.loads(
        shlex.split(rule_findings(hardened(change_project=remove_firewalls), "no-firewall")[0].fix.commands[0])[2]
    )
    assert [rule["port"] for rule in rules if "0.0.0.0/0" in rule["source_ips"]] == ["80", "443", "30443"]


def test_rotated_ca_does_not_expire_with_the_old_root() -> None:
    """k3s keeps the old root in the file for clients that trust nothing else yet."""
    old = Authority("old", NOW + timedelta(days=9))
    expires = NOW + timedelta(days=7000)
    new = Authority("new", expires)
    crossed = Authority("new", expires, old)
    text = Authority("k3s-server-ca", expires, new).pem + new.pem + crossed.pem + old.pem
    (certificate,) = k3s_servers.parse_certificates("s1", {"tls/server-ca.crt": text})
    assert (certificate.kind, certificate.expires) == ("k3s-authority", expires)


def test_unused_legacy_certificate_may_expire() -> None:
    """An upgraded cluster keeps a certificate under a former name, which k3s never renews."""
    pem = Authority("k3s-client-ca", NOW).sign("cloud-controller", NOW - timedelta(days=900))
    files = {f"tls/client-{name}cloud-controller.crt": pem for name in ("", "k3s-")}
    assert [cert.location for cert in k3s_servers.parse_certificates("s1", files)] == [
        "s1: tls/client-k3s-cloud-controller.crt"
    ]


def test_budget_of_workload_scaled_to_zero_is_kept() -> None:

    def paused(by_kind: Objects) -> None:
        scale("docfast", 0)(by_kind)
        by_kind["pods"] = [pod for pod in by_kind["pods"] if pod["metadata"]["namespace"] != "docfast"]

    assert rule_findings(hardened(paused), "disruption-budget-idle") == ()


def test_rules_follow_a_custom_api_port() -> None:
    custom = server_args(["--https-listen-port", "7443"])
    assert rule_findings(hardened(custom, open_port("6443")), "api-open-to-the-world") == ()
    cluster = hardened(custom, open_port("7000-8000"))
    (finding,) = rule_findings(cluster, "api-open-to-the-world")
    assert '"7000-7442"' in finding.fix.commands[0]

    def balance_api(project: Project) -> None:
        with_api_balancer(project)
        project["load_balancers"][0]["services"][0]["destination_port"] = 7443

    assert rule_findings(hardened(custom, balance_api), "balancer-one-target") == ()


def test_certificates_are_found_in_a_custom_data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {
        "/etc/rancher/k3s/config.yaml": "data-dir: /srv/k3s",
        "/srv/bin/k3s": "#!/bin/sh\n",
        "/srv/k3s/server/db/state.db": "",
        "/srv/k3s/server/tls/admin.crt": Authority("k3s-client-ca", NOW).sign("admin", NOW).decode(),
    }
    node = DirectoryNode(tmp_path, files)
    monkeypatch.setattr(k3s_servers, "connect_machine", lambda *_: node)
    found = k3s_servers.with_k3s_servers(hardened(), ClusterConfig()).certificates
    assert "k3s-mgr: /srv/k3s/server/tls/admin.crt" in [certificate.location for certificate in found]


def test_health_check_without_retries_takes_one_check() -> None:
    cluster = hardened(change_project=health_check(interval=5, timeout=2, retries=0))
    assert cluster.balancer_checks[0].seconds_to_fail == 7


def test_fixes_name_the_configured_port_and_directory() -> None:
    custom = server_args(["--https-listen-port", "7443", "--data-dir", "/srv/k3s"])
    cluster = replace(snapshot(custom), etcd=(EtcdUsage("k3s-mgr", 2**30, 1, 2**32),))
    fixes = str([finding.fix for finding in evaluate_snapshot(cluster, "docfast").findings])
    for text in ("https://10.0.0.2:7443", "/srv/k3s/server/token", "/srv/k3s/server/tls/etcd/client.key"):
        assert text in fixes
    assert "6443" not in fixes
