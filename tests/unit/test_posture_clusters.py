"""Clusters that differ from the reference cluster get no false findings and no harmful fixes."""

from __future__ import annotations

import json
import shlex
import subprocess
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from drkit.config.model import Cluster, Config
from drkit.points.catalogue import Catalogue
from drkit.posture import facts, kept
from drkit.posture import servers as over_ssh
from drkit.posture.snapshot import Certificate, Etcd
from tests.certificates import Authority
from tests.unit.builders import NOON, point, source
from tests.unit.posture_changes import (
    alone,
    both,
    config_map,
    deployment,
    let_in,
    pod_spec,
    put,
    record,
    scaled,
    servers,
    target,
)
from tests.unit.posture_cluster import NOW, hardened, pods, service, workload
from tests.unit.test_posture_fixes import found

if TYPE_CHECKING:
    from drkit.cluster.members import Member
    from drkit.points.point import Point
    from drkit.posture.snapshot import Backups
    from tests.unit.posture_changes import Project
    from tests.unit.posture_cluster import Objects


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


def test_a_balancer_before_the_api_is_none_before_pages() -> None:
    cluster = hardened(put("configmaps", config_map("nginx", **{"use-proxy-protocol": "true"})), with_api_balancer)
    for rule in ("balancer-one-target", "balancer-targets", "proxy-protocol"):
        assert found(cluster, rule) == ()


def test_no_name_is_led_to_the_api() -> None:

    def bypass_balancer(project: Project) -> None:
        with_api_balancer(project)
        record(records=[{"value": "192.0.2.3"}])(project)

    (finding,) = found(hardened(around=bypass_balancer), "dns-past-the-balancer")
    (line,) = finding.fix.commands
    assert "--record 203.0.113.9 " in line


def test_names_lead_to_nodes_where_no_balancer_has_pages() -> None:

    def by_nodes(project: Project) -> None:
        with_api_balancer(project)
        del project["load_balancers"][1]
        record(records=[{"value": "192.0.2.3"}])(project)

    assert found(hardened(around=by_nodes), "dns-past-the-balancer") == ()


@pytest.mark.parametrize(("policy", "rules"), [("Cluster", 0), ("Local", 1)])
def test_a_target_that_leads_on_what_it_gets_is_not_taken_away(policy: str, rules: int) -> None:
    """Every node serves a NodePort unless ``externalTrafficPolicy`` is Local."""
    ports = [{"port": port, "nodePort": 30000 + port, "protocol": "TCP"} for port in (80, 443)]
    entry = service("kube-system", "traefik", {"app": "traefik"}, type="NodePort", ports=ports)
    entry["spec"]["externalTrafficPolicy"] = policy

    def on_node_ports(project: Project) -> None:
        target(2, 3, 4)(project)
        for listener in project["load_balancers"][0]["services"]:
            listener["destination_port"] = 30000 + listener["listen_port"]

    assert len(found(hardened(put("services", entry), on_node_ports), "balancer-targets")) == rules


@pytest.mark.parametrize(("taints", "rules"), [([{"key": "server", "effect": "NoSchedule"}], 0), ([], 1)])
def test_a_server_that_is_kept_free_need_not_be_a_target(taints: list[dict[str, str]], rules: int) -> None:
    """The k3s ingress tolerates the taint and runs on the server too."""

    def everywhere(listed: Objects) -> None:
        listed["nodes"][0]["spec"]["taints"] = taints
        listed["pods"] += pods(workload("DaemonSet", "kube-system", "traefik"), "k3s-mgr")

    assert len(found(hardened(everywhere), "balancer-targets")) == rules


def test_what_keeps_data_is_not_told_to_run_twice() -> None:
    """Two pods would write to the same files, or split users between a full and an empty volume."""
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "uploads"}}]
    claiming = hardened(both(alone("docfast", "docfast"), pod_spec("docfast", volumes=volumes)))
    store = workload("StatefulSet", "docfast", "store", 1)
    store["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}}]
    for cluster in (claiming, hardened(put("statefulsets.apps", store))):
        (finding,) = found(cluster, "workload-one-replica")
        assert not finding.fix.patch
        assert "whether it can run twice" in finding.fix.how


def test_servers_in_different_places_share_no_host() -> None:
    assert found(hardened(around=servers(placement_group=None)), "servers-may-share-a-host") == ()


def test_a_server_whose_loss_nobody_sees_is_not_left_off() -> None:
    """The kubeconfig may point to the server that is off. No other server must be shut down then."""
    same_location = servers(placement_group=None, location={"name": "nbg1"})
    (finding,) = found(hardened(around=same_location), "servers-may-share-a-host")
    (line,) = finding.fix.commands
    stubs = 'hcloud() { echo "$2 ${*: -1}"; }; kubectl() { return 1; }; '
    result = subprocess.run(["bash", "-c", stubs + line], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    calls = result.stdout.splitlines()
    assert [call for call in calls if call.startswith("shutdown")] == ["shutdown k3s-mgr"]
    assert "poweron k3s-mgr" in calls


def test_a_server_beside_one_agent_goes_on_taking_workloads() -> None:

    def small(listed: Objects) -> None:
        listed["nodes"] = [node for node in listed["nodes"] if node["metadata"]["name"] != "k3s-w2"]
        listed["nodes"][0]["spec"]["taints"] = []

    assert found(hardened(small), "server-takes-workloads") == ()


@pytest.mark.parametrize("rule", ["slow-readiness-probe", "liveness-before-readiness"])
def test_a_probe_gets_other_times_where_it_is(rule: str) -> None:
    """Patching the sidecar would add a probe without a handler, which the API server rejects."""

    def add_sidecar(listed: Objects) -> None:
        containers = deployment("docfast")(listed)["spec"]["template"]["spec"]["containers"]
        containers[0] |= {"readinessProbe": {"tcpSocket": {"port": 8080}}}
        containers[0] |= {"livenessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}}
        containers.insert(0, {"name": "sidecar", "image": "registry.example/sidecar:1.0"})

    (finding,) = found(hardened(add_sidecar), rule)
    (changed,) = finding.fix.patch["spec"]["template"]["spec"]["containers"]
    assert changed["name"] == "app"


def test_a_server_that_does_not_answer_is_named_beside_those_that_do(monkeypatch: pytest.MonkeyPatch) -> None:

    def read_server(machine: Member, cluster: Cluster) -> over_ssh._Server:
        if machine.name == "k3s-s1":
            return over_ssh._Server(problem="k3s-s1: connection refused")
        certificate = Certificate("k3s", f"{machine.name}: tls/client-admin.crt", NOW)
        return over_ssh._Server((), "embedded-etcd", Etcd(machine.name, 1, 1, 2), (certificate,))

    monkeypatch.setattr(over_ssh, "_inspect_server", read_server)
    snapshot = over_ssh.with_servers(hardened(), Cluster())
    assert (len(snapshot.certificates), snapshot.unknown) == (2, {})
    assert snapshot.untold == ("k3s-s1: connection refused",)


def backed_up(*points: Point, schedule: str | None = None) -> Backups:
    """Return the audit's view of the database backups at noon."""
    vault = {"url": "vault", "passphrase": {"env": "X"}, "schedule": schedule}
    config = Config.model_validate({"vaults": {"databases": vault}, "databases": [{"cnpg": "postgres/main-db"}]})
    return kept.backups(config, Catalogue(points), NOON, None)


def test_a_database_that_was_dropped_is_no_old_backup() -> None:
    names = ("database/postgres/main-db/shop", "database/postgres/main-db/dropped")
    backups = backed_up(point(NOON, [source(names[0])]), point(NOON - timedelta(days=3), map(source, names)))
    assert [backup.source for backup in backups.sources] == [names[0]]


@pytest.mark.parametrize(("schedule", "hours"), [("0 3 * * *", 26.4), ("0 */6 * * *", 7), (None, 26)])
def test_a_backup_is_old_when_its_schedule_says_so(schedule: str | None, hours: float) -> None:
    (backup,) = backed_up(point(NOON, [source("database/postgres/main-db/shop")]), schedule=schedule).sources
    assert backup.limit == pytest.approx(hours * 3600)


@pytest.mark.parametrize(("ports", "protocol"), [("10000-20000", "udp"), ("8000-9000", "tcp")])
def test_a_port_is_open_to_its_own_protocol_alone(ports: str, protocol: str) -> None:
    """A UDP rule does not expose the kubelet (10250), nor a TCP rule VXLAN (8472)."""
    assert found(hardened(around=let_in(ports, protocol)), "firewall-hole") == ()


def test_a_new_firewall_lets_the_load_balancer_in() -> None:
    """Without a private network the load balancer connects to the public interface."""

    def remove_firewalls(project: Project) -> None:
        project["firewalls"].clear()
        project["load_balancers"][0]["services"][1]["destination_port"] = 30443

    rules = json.loads(shlex.split(found(hardened(around=remove_firewalls), "no-firewall")[0].fix.commands[0])[2])
    assert [rule["port"] for rule in rules if "0.0.0.0/0" in rule["source_ips"]] == ["80", "443", "30443"]


def test_an_authority_that_was_replaced_does_not_end_with_the_old_one() -> None:
    """k3s keeps the old root in the file for clients that trust nothing else yet."""
    old, expires = Authority("old", NOW + timedelta(days=9)), NOW + timedelta(days=7000)
    new, crossed = Authority("new", expires), Authority("new", expires, old)
    text = Authority("k3s-server-ca", expires, new).pem + new.pem + crossed.pem + old.pem
    (certificate,) = facts.certificates("s1", {"tls/server-ca.crt": text})
    assert (certificate.kind, certificate.expires) == ("k3s-authority", expires)


def test_a_certificate_that_nobody_uses_may_end() -> None:
    """An upgraded cluster keeps a certificate under a former name, which k3s never renews."""
    pem = Authority("k3s-client-ca", NOW).sign("cloud-controller", NOW - timedelta(days=900))
    files = {f"tls/client-{name}cloud-controller.crt": pem for name in ("", "k3s-")}
    assert [cert.where for cert in facts.certificates("s1", files)] == ["s1: tls/client-k3s-cloud-controller.crt"]


def test_a_budget_of_what_is_scaled_to_nothing_is_not_deleted() -> None:

    def paused(listed: Objects) -> None:
        scaled("docfast", 0)(listed)
        listed["pods"] = [pod for pod in listed["pods"] if pod["metadata"]["namespace"] != "docfast"]

    assert found(hardened(paused), "disruption-budget-idle") == ()
