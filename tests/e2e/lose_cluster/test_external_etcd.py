"""Clusters whose datastore is an etcd on three hosts of its own. Nodes and hosts are lost, and so is etcd's CA."""

from __future__ import annotations

import json
import subprocess
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from ruamel.yaml import YAML

from drkit.common.bundled_files import bundled_dir
from drkit.config.loader import load_config, update_config
from drkit_lab import containers
from drkit_lab.generated_files import HCLOUD_TOKEN, TARGET, ContainerFile, LabFiles
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from tests.support.hetzner.old_cluster import RecordingReporter, client
from tests.support.lab.drill_runner import EXCEEDED, INVALID, PASSED, DrillRunner
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import request_document, spare_machines, workload_images
from tests.support.lab.pod_networks import reinstall_k3s, run_in
from tests.support.lab.small_clusters import (
    SmallCluster,
    find_container,
    small_cluster,
)
from tests.support.site import DRKIT, CommandResult, Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

HOSTS = ("etcd-1", "etcd-2", "etcd-3")
PKI = "/etc/pki-of-etcd"
_DRILL_RETRIES = 2
_UNIT = """[Service]
Type=notify
Restart=always
Environment=ETCD_HEARTBEAT_INTERVAL=200
ExecStart=/usr/bin/etcd --name {name} --data-dir /srv/etcd --election-timeout=2000 --initial-cluster {members} \\
  --listen-client-urls https://{address}:2379 --advertise-client-urls https://{address}:2379 \\
  --listen-peer-urls https://{address}:2380 --initial-advertise-peer-urls https://{address}:2380 \\
  --client-cert-auth --trusted-ca-file {pki}/ca.crt --cert-file {pki}/crt --key-file {pki}/key \\
  --peer-client-cert-auth --peer-trusted-ca-file {pki}/ca.crt --peer-cert-file {pki}/crt --peer-key-file {pki}/key
[Install]
WantedBy=multi-user.target
"""
_CERTIFICATES = """
new='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
openssl req -x509 $new -subj /CN=old-ca -keyout ca.key -out ca.crt
openssl req -x509 $new -subj /CN=old -CA ca.crt -CAkey ca.key -addext "subjectAltName=$1" -keyout key -out crt
"""
_ETCDCTL = "etcdctl --cacert /etc/etcd/pki/ca.crt --endpoints https://127.0.0.1:2379"


@contextmanager
def etcd_hosts(cluster: SmallCluster) -> Iterator[list[dict[str, str]]]:
    """Create the hosts, and yield the value of ``cluster.etcd``. They are gone after the block."""
    file = cluster.site.path / "etcd_hosts"
    with spare_machines(cluster.engine, cluster.topology, cluster.lab, file, HOSTS, workload=False) as addresses:
        yield [{"name": name, "address": address} for name, address in zip(HOSTS, addresses, strict=True)]


def trust_etcd_hosts(cluster: SmallCluster) -> None:
    with Path(cluster.lab["ssh"]["known_hosts"]).open("a") as known_hosts:
        known_hosts.write((cluster.site.path / "etcd_hosts").read_text())


def start_etcd(cluster: SmallCluster, addresses: Mapping[str, str]) -> dict[str, Any]:
    """Set etcd up as a user would by hand, and return the settings of the server."""
    names = ",".join(f"IP:{address}" for address in addresses.values())
    subprocess.run(["sh", "-ec", _CERTIFICATES, "sh", names], cwd=cluster.site.path, check=True, capture_output=True)
    pki = [ContainerFile(f"{PKI}/{name}", (cluster.site.path / name).read_text()) for name in ("ca.crt", "crt", "key")]

    members = ",".join(f"{name}=https://{address}:2380" for name, address in addresses.items())
    for name, address in addresses.items():
        host = find_container(cluster, name)
        unit = _UNIT.format(name=name, address=address, members=members, pki=PKI)
        containers.write_files(host, [*pki, ContainerFile("/etc/systemd/system/etcd.service", unit)])
        run_in(host, "lab-make-mutable")
        run_in(host, "cp /opt/etcd/usr/bin/etcd* /usr/bin && systemctl enable --now --no-block etcd")

    containers.write_files(find_container(cluster, "server-1"), pki)
    return {
        "cluster-init": None,
        "datastore-endpoint": ",".join(f"https://{address}:2379" for address in addresses.values()),
        **{
            f"datastore-{key}file": f"{PKI}/{name}" for key, name in (("ca", "ca.crt"), ("cert", "crt"), ("key", "key"))
        },
    }


def inspect_members(cluster: SmallCluster, name: str) -> list[str]:
    """Assert that one member has the old tuning and refuses strangers, and return the client URLs of all."""
    host = find_container(cluster, name)
    environment = run_in(host, "tr '\\0' ' ' </proc/$(systemctl show -p MainPID --value etcd)/environ")
    assert {"ETCD_HEARTBEAT_INTERVAL=200", "ETCD_ELECTION_TIMEOUT=2000", "USER=etcd"} <= set(environment.split())
    assert host.exec_run(f"/opt/etcd/usr/bin/{_ETCDCTL} --command-timeout 2s member list")[0] != 0
    login = "--cert /etc/etcd/pki/member.crt --key /etc/etcd/pki/member.key"
    members = json.loads(run_in(host, f"/opt/etcd/usr/bin/{_ETCDCTL} {login} member list -w json"))
    return sorted(url for member in members["members"] for url in member["clientURLs"])


def run_drkit(user: LabUser, cluster: SmallCluster, endpoint: str, *arguments: str) -> CommandResult:
    argv = [DRKIT, *arguments, "--config", cluster.lab["config"], "--json"]
    environment = {**user.env(), "HCLOUD_ENDPOINT": endpoint}
    result = subprocess.run(
        argv, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    return CommandResult(result.returncode, result.stdout, result.stderr)


def test_etcd_hosts_are_created_adopted_and_drilled(lab_user: LabUser, docker_engine: DockerClient, site: Site) -> None:
    """The sample workload is restored through the stand-in for Hetzner's API. The shipped drill then kills a member."""
    shape = ("--servers", "1", "--agents", "2")
    with small_cluster(lab_user, docker_engine, site, *shape) as empty, ExitStack() as old:
        hosts = old.enter_context(etcd_hosts(empty))
        server = start_etcd(empty, {host["name"]: host["address"] for host in hosts})
        reinstall_k3s(empty, {"server-1": server, "agent-1": {}, "agent-2": {}})
        cluster = replace(empty, lab=lab_user.run("up", "--workload", *shape, "--json", name=empty.lab["name"]).json())
        trust_etcd_hosts(cluster)
        config = Path(cluster.lab["config"])
        name = cluster.lab["name"]
        update_config(config, {("cluster", "etcd"): hosts, ("cluster", "token"): {"file": HCLOUD_TOKEN}})
        page = (cluster.lab["load_balancer"]["address"], f"docfast.{cluster.topology.zone}")
        key = uuid.uuid4().hex
        until(lambda: request_document(*page, key, "before the loss").strip() == key, 60, 0.5)

        token = LabFiles(config.parent).secret(HCLOUD_TOKEN)
        images = workload_images(docker_engine, cluster.lab)
        with serve_lab_api(docker_engine, name, token, RecordingReporter(), images, with_restored=True) as api:
            run_drkit(lab_user, cluster, api.endpoint, "backup")
            for lost in client(api).servers.get_all():
                lost.power_off().wait_until_finished()
            report = run_drkit(lab_user, cluster, api.endpoint, "restore", "--to", TARGET, "--confirm", name).json()
            assert report["verified"] is True
            assert request_document(*page, key) == "before the loss\n"

            members = load_config(config).cluster.etcd
            assert len({member.address for member in members} - {host["address"] for host in hosts}) == len(HOSTS)
            urls = inspect_members(cluster, members[0].name)
            assert urls == sorted(f"https://{member.address}:2379" for member in members)
            sources = run_drkit(lab_user, cluster, api.endpoint, "backup", "cluster").json()["point"]["sources"]
            assert {f"etcd-host/{member.name}" for member in members} < {source["name"] for source in sources}
        assert_member_is_killed(DrillRunner(cluster.lab, lab_user), cluster, members[0].name)


def assert_member_is_killed(driller: DrillRunner, cluster: SmallCluster, member: str) -> None:
    scenario = YAML(typ="safe").load(bundled_dir("chaos") / "etcd-member-killed.yaml")
    scenario["faults"][0]["duration"] = "15s"
    driller.write_scenario("etcd-member-killed", json.dumps(scenario | {"steady": {"for": "3s"}}))
    run = partial(driller.run_command, "run", "etcd-member-killed", "--force", "not-redundant")
    result = run()
    for _ in range(_DRILL_RETRIES):  # on a busy machine, probes may leave too late for a valid verdict
        result = run() if result.status == INVALID else result
    assert result.status in {PASSED, EXCEEDED}, result.err
    assert not result.json()["verdicts"][0]["harmed"]
    host = find_container(cluster, member)
    assert "code=killed, status=9/KILL" in run_in(host, "journalctl --unit etcd --output=cat | grep code=")
    run_in(host, "systemctl is-active etcd")
