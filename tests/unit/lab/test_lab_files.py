"""Tests for the lab's generated configuration files, image recipes and status."""

from __future__ import annotations

import json
import math
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from drkit.common.errors import PreflightFailed
from drkit.config.loader import load_config
from drkit_lab import docker_engine, generated_files, routing_config
from drkit_lab.command import _print_status
from drkit_lab.generated_files import LabCredentials, LabFiles, initial_files, render_drkit_yaml
from drkit_lab.image_recipes import POSTGRES, ContextFile, ImageLayer, ImageRecipe, read_recipe
from drkit_lab.lifecycle import parse_heartbeats, parse_start_time
from drkit_lab.status import describe_lab
from drkit_lab.storage_box_server import BACKUP_ACCOUNT, SMALL_ACCOUNT
from drkit_lab.topology import ContainerRole, LabDatastore, LabSpec, LabTopology, plan_topology

ACCESS = LabCredentials("ssh-ed25519 NODE", "ssh-ed25519 APPEND", "ssh-ed25519 FULL", "the-token", "the-password")


def make_lab(servers: int = 1, agents: int = 2, datastore: LabDatastore = LabDatastore.ETCD) -> LabTopology:
    return plan_topology(LabSpec("lab", servers, agents, datastore), IPv4Network("10.211.0.0/24"))


def node_config(lab: LabTopology, member: str) -> dict[str, Any]:
    node = next(node for node in lab.nodes if node.member == member)
    found: dict[str, Any] = YAML(typ="safe").load(
        generated_files.render_k3s_config(generated_files.k3s_settings(lab, node, "t", "p"))
    )
    return found


def test_first_server_initializes_the_cluster_and_the_others_join() -> None:
    lab = make_lab(servers=3, agents=0)
    assert node_config(lab, "server-1")["cluster-init"] is True
    assert "server" not in node_config(lab, "server-1")
    for other in ("server-2", "server-3"):
        assert node_config(lab, other)["server"] == "https://10.211.0.11:6443"
        assert "cluster-init" not in node_config(lab, other)


def test_agents_join_with_the_cluster_token_and_their_own_address() -> None:
    agent = node_config(make_lab(), "agent-2")
    assert agent["server"] == "https://10.211.0.11:6443"
    assert (agent["token"], agent["node-name"], agent["node-ip"]) == ("t", "agent-2", "10.211.0.102")
    assert not {"cluster-init", "tls-san", "datastore-endpoint"} & set(agent)


def test_sqlite_lab_has_no_datastore_settings() -> None:
    server = node_config(make_lab(datastore=LabDatastore.SQLITE), "server-1")
    assert not {"cluster-init", "datastore-endpoint", "server"} & set(server)


def test_postgres_servers_share_the_endpoint_and_do_not_join() -> None:
    lab = make_lab(servers=2, datastore=LabDatastore.POSTGRES)
    for server in ("server-1", "server-2"):
        assert node_config(lab, server)["datastore-endpoint"] == "postgres://postgres:p@10.211.0.5:5432/k3s"
        assert not {"cluster-init", "server"} & set(node_config(lab, server))


def test_kubeconfig_gets_the_server_address() -> None:
    assert (
        generated_files.external_kubeconfig("server: https://127.0.0.1:6443\n", make_lab())
        == "server: https://10.211.0.11:6443\n"
    )


def test_only_ready_nodes_have_a_heartbeat() -> None:
    states = {"a": "True", "b": "Unknown", "c": "False"}
    items = [
        {
            "metadata": {"name": name},
            "status": {
                "conditions": [
                    {"type": "DiskPressure", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"},
                    {"type": "Ready", "status": status, "lastHeartbeatTime": "2026-01-01T00:00:07Z"},
                ]
            },
        }
        for name, status in states.items()
    ]
    joined = {"metadata": {"name": "d"}, "status": {"conditions": []}}

    assert parse_heartbeats(json.dumps({"items": [*items, joined]})) == {"a": 1767225607.0}


def test_node_without_running_k3s_is_never_ready() -> None:
    assert parse_start_time("MainPID=77\nExecMainStartTimestamp=@1767225600\n") == 1767225600
    assert parse_start_time("MainPID=0\nExecMainStartTimestamp=@1767225600\n") == math.inf
    assert parse_start_time("MainPID=0\nExecMainStartTimestamp=\n") == math.inf
    assert parse_start_time("System has not been booted with systemd\n") == math.inf


def test_generated_drkit_yaml_is_valid(tmp_path: Path) -> None:
    path = tmp_path / "drkit.yaml"
    path.write_text(render_drkit_yaml(make_lab(servers=3)))
    config = load_config(path)
    assert [server.address for server in config.cluster.servers] == ["10.211.0.11", "10.211.0.12", "10.211.0.13"]
    assert config.vaults["databases"].url == "ssh://u1-sub1@10.211.0.3:23/./k3s-db"
    assert config.vaults["cluster"].ssh.key == tmp_path / "box-append-only"
    assert config.vaults["cluster"].ssh.prune_key == tmp_path / "box-full-access"
    assert config.postgresql.scratch_image == read_recipe(POSTGRES).tag


def test_storage_box_keys_are_restricted_to_borg_serve() -> None:
    append, full = BACKUP_ACCOUNT.authorized_keys("ssh-ed25519 A comment", "ssh-ed25519 F").splitlines()
    serve = "borg-1.4 serve {}--restrict-to-path /home --storage-quota 20G"
    assert append == f'restrict,command="{serve.format("--append-only ")}" ssh-ed25519 A comment'
    assert full == f'restrict,command="{serve.format("")}" ssh-ed25519 F'


def test_accounts_differ_in_home_and_quota() -> None:
    assert BACKUP_ACCOUNT.home != SMALL_ACCOUNT.home
    assert BACKUP_ACCOUNT.quota != SMALL_ACCOUNT.quota


def test_health_checks_behave_like_hetzners() -> None:
    """A target needs as many successes to return as failures to be removed."""
    text = routing_config.render_haproxy_config(
        [routing_config.HaproxyService(443, 8443, routing_config.HaproxyCheck(15, 10, 3))], {"b": "10.0.0.2"}
    )
    assert "default-server check inter 15s fall 3 rise 3" in text
    assert "timeout check 10s" in text
    assert "bind :443" in text
    assert "server b 10.0.0.2:8443" in text


@pytest.mark.parametrize(("interval", "timeout", "retries"), [(2, 1, 3), (3, 0, 3), (3, 4, 3), (15, 10, 0)])
def test_health_check_that_hetzner_would_reject_is_rejected(interval: int, timeout: int, retries: int) -> None:
    """A rehearsal with such timings would promise too much."""
    with pytest.raises(ValueError, match=r"\d"):
        routing_config.HaproxyCheck(interval, timeout, retries)


def test_every_container_has_a_dns_name() -> None:
    lines = routing_config.render_member_hosts(make_lab()).splitlines()
    assert "10.211.0.3 box.lab.test" in lines
    assert "10.211.0.102 agent-2.lab.test" in lines
    assert len(lines) == len(make_lab().containers)


def test_token_is_readable_only_by_root() -> None:
    lab = make_lab()
    placed = {file.path: file for file in initial_files(lab, lab.first(ContainerRole.SERVER), ACCESS)}
    assert placed[generated_files.K3S_CONFIG].mode == 0o600
    assert "the-token" in placed[generated_files.K3S_CONFIG].content
    assert placed["/var/lib/lab/authorized_keys"].content == "ssh-ed25519 NODE\n"


def test_image_tag_depends_on_all_inputs() -> None:
    recipe = ImageRecipe("x", "base:1", (ContextFile("a", b"bc"),))
    others = [
        ImageRecipe("x", "base:2", (ContextFile("a", b"bc"),)),
        ImageRecipe("x", "base:1", (ContextFile("ab", b"c"),)),
        ImageRecipe("x", "base:1", (ContextFile("a", b"b"), ContextFile("c", b""))),
    ]
    assert len({recipe.tag, *(other.tag for other in others)}) == 4
    assert recipe.tag == ImageRecipe("x", "base:1", (ContextFile("a", b"bc"),)).tag
    layers = [ImageLayer("x", base, digest, lambda _: None) for base, digest in (("b", "1"), ("b", "2"), ("c", "1"))]
    assert len({layer.tag for layer in layers}) == 3


@pytest.mark.parametrize("name", ["common", "sshd", "node", "box", "balancer", "dns", "database"])
def test_build_context_has_exactly_the_copied_files(name: str) -> None:
    recipe = read_recipe(name)
    context = {file.name: file.content.decode() for file in recipe.files}
    assert "FROM ${BASE}" in context["Dockerfile"]
    copied = [line.split()[1:-1] for line in context["Dockerfile"].splitlines() if line.startswith("COPY ")]
    assert {source for sources in copied for source in sources} == set(context) - {"Dockerfile"}


def test_unreachable_docker_engine_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "unix:///nonexistent/docker.sock")
    with pytest.raises(PreflightFailed) as caught:
        docker_engine.connect()
    assert "unix:///nonexistent/docker.sock" in caught.value.message
    assert caught.value.hint


def test_lab_is_up_only_with_all_containers_nodes_and_configuration(tmp_path: Path) -> None:
    lab = make_lab()
    lab_files = LabFiles(tmp_path)
    running = {container.name: "running" for container in lab.containers}
    ready = ["server-1", "agent-1", "agent-2"]
    assert describe_lab(lab, running, ready, None, lab_files)["state"] == "incomplete"
    lab_files.config.write_text("")
    assert describe_lab(lab, running, ready, None, lab_files)["state"] == "up"
    assert describe_lab(lab, running, ready[1:], None, lab_files)["state"] == "incomplete"
    assert (
        describe_lab(lab, {**running, lab.first(ContainerRole.BOX).name: "exited"}, ready, None, lab_files)["state"]
        == "incomplete"
    )
    assert describe_lab(lab, {}, [], None, lab_files)["nodes"][0]["state"] == "missing"


def test_status_ends_with_the_next_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lab = make_lab()
    lab_files = LabFiles(tmp_path)
    running = {container.name: "running" for container in lab.containers}
    lab_files.config.write_text("")

    def printed(ready: list[str]) -> str:
        _print_status({**describe_lab(lab, running, ready, None, lab_files), "workload": None}, as_json=False)
        return capsys.readouterr().out

    assert f"drkit lab up --name {lab.spec.name}" in printed([])
    output = printed([node.member for node in lab.nodes])
    assert f"  cd {tmp_path}\n  drkit backup\n" in output
    assert output.endswith(f" root@{lab.nodes[0].address}\n")
    assert all(len(line) <= 80 for line in output.splitlines() if str(tmp_path) not in line)
