"""Tests for the lab's containers, networks and resource limits."""

from __future__ import annotations

import itertools
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.backup import prepare_vaults
from drkit.common.errors import PreflightFailed, UsageError
from drkit.common.state import state_dir
from drkit.vault.borg_command import vault_identity
from drkit_lab import containers
from drkit_lab.containers import SUBNET_POOL, check_inotify, choose_subnet, inotify_in_use, parse_routes
from drkit_lab.topology import (
    CAPABILITIES,
    ContainerRole,
    LabDatastore,
    LabSpec,
    extra_container,
    plan_topology,
    required_recipes,
)

SUBNET = IPv4Network("10.211.7.0/24")


def test_default_lab_is_the_reference_cluster_with_supporting_services() -> None:
    lab = plan_topology(LabSpec(), SUBNET)
    assert [container.member for container in lab.containers] == [
        "dns",
        "box",
        "balancer",
        "server-1",
        "agent-1",
        "agent-2",
    ]
    assert [node.member for node in lab.ingress] == ["agent-1", "agent-2"]


def test_servers_take_the_traffic_without_agents() -> None:
    lab = plan_topology(LabSpec(servers=3, agents=0), SUBNET)
    assert [node.member for node in lab.ingress] == ["server-1", "server-2", "server-3"]


def test_database_image_is_needed_only_for_a_postgres_datastore() -> None:
    assert "database" not in required_recipes(LabSpec())
    assert "database" in required_recipes(LabSpec(datastore=LabDatastore.POSTGRES))


@given(servers=st.integers(1, 9), agents=st.integers(0, 50), datastore=st.sampled_from([LabDatastore.ETCD, "postgres"]))
def test_addresses_and_volumes_are_unique(servers: int, agents: int, datastore: str) -> None:
    lab = plan_topology(LabSpec("x", servers, agents, LabDatastore(datastore)), SUBNET)
    addresses = {IPv4Address(container.address) for container in lab.containers}
    assert len(addresses) == len(lab.containers)
    assert all(address in SUBNET for address in addresses)
    assert not addresses & {SUBNET[0], SUBNET[1], SUBNET[-1]}
    volumes = list(itertools.chain.from_iterable(container.volumes for container in lab.containers))
    assert len(volumes) == len(set(volumes))


def test_two_labs_share_no_names() -> None:
    first = plan_topology(LabSpec("a"), SUBNET)
    second = plan_topology(LabSpec("a-b"), IPv4Network("10.211.8.0/24"))
    for left, right in itertools.product(first.containers, second.containers):
        assert left.name != right.name
        assert not set(left.volumes) & set(right.volumes)
    assert first.network != second.network


def test_resource_limits_apply_only_to_nodes() -> None:
    lab = plan_topology(LabSpec(disk=6), SUBNET)
    later = extra_container(lab, ContainerRole.SERVER, "later", "10.211.7.200", "k", {})
    for container in (*lab.containers, later):
        assert container.disk == (6 if container.role.is_node else 0)
        assert any("b 7:" in rule for rule in container.devices) is container.role.is_node
    assert not any("b 7:" in rule for node in plan_topology(LabSpec(), SUBNET).nodes for rule in node.devices)


@pytest.mark.parametrize("bounds", [{"disk": -1}, {"disk": 2**20}])
def test_invalid_resource_limits_are_rejected(bounds: dict[str, int]) -> None:
    with pytest.raises(UsageError, match="GiB"):
        LabSpec(**bounds)  # type: ignore[arg-type]


def test_nodes_cannot_change_the_host_clock_or_limits() -> None:
    assert not {"SYS_TIME", "SYS_RESOURCE", "BPF", "PERFMON", "CHECKPOINT_RESTORE"} & set(CAPABILITIES)


def test_only_nodes_have_extra_capabilities() -> None:
    lab = plan_topology(LabSpec(datastore=LabDatastore.POSTGRES), SUBNET)
    for container in lab.by_role(ContainerRole.BOX, ContainerRole.BALANCER, ContainerRole.DNS, ContainerRole.DATABASE):
        assert container.capabilities == ()
        assert container.security_options == ()


@pytest.mark.parametrize(
    ("name", "servers", "agents", "datastore"),
    [
        ("", 1, 2, LabDatastore.ETCD),
        ("Lab", 1, 2, LabDatastore.ETCD),
        ("lab/..", 1, 2, LabDatastore.ETCD),
        ("lab-", 1, 2, LabDatastore.ETCD),
        ("x" * 33, 1, 2, LabDatastore.ETCD),
        ("lab", 0, 2, LabDatastore.ETCD),
        ("lab", 10, 2, LabDatastore.ETCD),
        ("lab", 1, 51, LabDatastore.ETCD),
        ("lab", 2, 0, LabDatastore.SQLITE),
    ],
)
def test_invalid_lab_spec_is_a_usage_error(name: str, servers: int, agents: int, datastore: LabDatastore) -> None:
    with pytest.raises(UsageError):
        LabSpec(name, servers, agents, datastore)


@given(st.lists(st.integers(0, 2**24 - 1).map(lambda number: IPv4Network((number << 8, 24))), max_size=40))
def test_chosen_subnet_is_free_and_deterministic(used_subnets: list[IPv4Network]) -> None:
    chosen = choose_subnet(used_subnets)
    assert not any(chosen.overlaps(network) for network in used_subnets)
    assert chosen == choose_subnet(reversed(used_subnets))


def test_exhausted_subnets_are_reported() -> None:
    with pytest.raises(PreflightFailed, match=r"10\.211\.0\.0/16"):
        choose_subnet([IPv4Network(str(SUBNET_POOL))])


def test_host_routes_are_parsed() -> None:
    """The lab must also avoid networks outside Docker, such as a VPN."""
    table = (
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        "eth0\t00000000\t0100A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
        "tun0\t0000D30A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n"
    )
    assert parse_routes(table) == [IPv4Network("10.211.0.0/16")]


def test_low_inotify_limit_is_reported_with_the_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "limit").write_text(f"{inotify_in_use() + 10}\n")
    monkeypatch.setattr(containers, "INOTIFY_LIMIT_FILE", tmp_path / "limit")
    with pytest.raises(PreflightFailed, match="inotify") as caught:
        check_inotify(LabSpec())
    assert "sysctl fs.inotify.max_user_instances=" in caught.value.hint
    (tmp_path / "limit").write_text("100000\n")
    check_inotify(LabSpec())


def test_removing_a_lab_removes_its_vault_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next lab may reuse the Storage Box address and must not report missing archives."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    state_files = [
        state_dir() / "vaults" / f"{vault_identity(url)}.json" for url in ("ssh://a@192.0.2.1/./x", "elsewhere")
    ]
    for path in state_files:
        path.parent.mkdir(exist_ok=True)
        path.write_text("{}")
    prepare_vaults.remove_vault_records(vault_identity("ssh://a@192.0.2.1/./x"))
    assert [path.exists() for path in state_files] == [False, True]
