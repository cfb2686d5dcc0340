"""Collection of drill preconditions: backups, etcd members, disruption budgets and the Lease."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.cluster.api import connect
from drkit.cluster.local import LocalNode
from drkit.cluster.transport import PROMPT
from drkit.config.model import Drills
from drkit.drill.facts import (
    BACKUP_LIMIT,
    asynchronous,
    budget,
    gather,
    hit_by,
    members,
    own_node,
    same_machine,
    unfinished,
)
from drkit.drill.lease import Timing, hold
from drkit.drill.look import POOLER
from drkit.drill.safety.backup import relied_on
from drkit.drill.safety.facts import Backup, Facts, Member
from drkit.drill.safety.refusals import refusals
from drkit.drill.values import Drill, Injection
from drkit.drill.whole import DEPLOYMENT, NODE
from drkit.errors import VaultUnreachable
from drkit.points.catalogue import Catalogue
from drkit.restore import holds
from tests.contract.api_server import MemoryApi, memory_api, resource
from tests.unit.builders import NOON, failed, point, source

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.cluster.kube import Object
    from drkit.cluster.node import Node
    from drkit.points.point import Point

LEASES = resource("leases", "Lease", "coordination.k8s.io")
HOUR = timedelta(hours=1)


def listed(*points: Point) -> Catalogue:
    return Catalogue(tuple(sorted(points, key=lambda candidate: candidate.summary.created, reverse=True)))


def test_every_source_has_a_verified_backup() -> None:
    cluster = point(NOON - 9 * HOUR, [source("manifests"), source("datastore")], verified="checksums")
    databases = point(NOON - 3 * HOUR, [source()], verified="restored", tail="def456")
    assert relied_on(listed(cluster, databases), 1.0) == Backup(NOON - 9 * HOUR, limit=1.0)


def test_a_newer_point_that_nobody_verified_does_not_count() -> None:
    old, new = point(NOON - 9 * HOUR, verified="checksums"), point(NOON, tail="def456")
    assert relied_on(listed(old, new), None).created == NOON - 9 * HOUR


def test_a_point_is_relied_on_for_what_was_verified_of_it() -> None:
    both = [source(), source("database/other")]
    old, new = point(NOON - 9 * HOUR, both, verified="checksums"), point(NOON, both, verified="restored", taken=(0,))
    assert relied_on(listed(old, new), None).created == NOON - 9 * HOUR
    assert "database/other has no verified recovery point" in relied_on(listed(new), None).said


@pytest.mark.parametrize("newest", [[source(), source("database/other")], [source(), failed("database/other")]])
def test_a_source_without_a_verified_backup_is_named(newest: list[Any]) -> None:
    old = point(NOON - HOUR, verified="checksums")
    backup = relied_on(listed(old, point(NOON, newest, verified="checksums" if newest[1].ok else None, tail="d")), 1.0)
    if newest[1].ok:
        assert backup.created == NOON
    else:
        assert "database/other" in backup.said


def test_a_source_that_is_gone_is_not_waited_for() -> None:
    old = point(NOON - 90 * HOUR, [source(), source("database/gone")], verified="checksums")
    new = point(NOON, [source()], verified="checksums", tail="def456")
    assert relied_on(listed(old, new), None).created == NOON


def test_an_archive_that_is_gone_does_not_count() -> None:
    assert relied_on(listed(point(missing=["database/billing"], verified="checksums")), None).created is None


def test_nothing_to_rely_on() -> None:
    assert relied_on(Catalogue(), 1.0).said == "there is no recovery point"
    silent = Catalogue(problems=(VaultUnreachable("no route"),))
    assert relied_on(silent, 1.0).said == "there is no recovery point: no route"


def test_what_is_configured_and_in_no_point_is_not_relied_on() -> None:
    """A wiped or unreachable vault has no points that would reveal the missing source."""
    configured = ("datastore", "database/postgres/main-db")
    cluster = point(NOON, [source("datastore")], verified="checksums")
    assert relied_on(listed(cluster), 1.0, configured).said == "database/postgres/main-db is not in any recovery point"
    silent = replace(listed(cluster), problems=(VaultUnreachable("no route"),))
    assert relied_on(silent, 1.0, configured).said.endswith("is not in any recovery point: no route")
    databases = point(NOON, [source("database/postgres/main-db/docfast")], verified="checksums", tail="def456")
    assert relied_on(listed(cluster, databases), 1.0, configured).created == NOON


def test_a_backup_in_a_vault_that_does_not_answer_is_not_relied_on() -> None:
    reachable = point(NOON, verified="checksums")
    offline = replace(reachable, silent=frozenset({reachable.summary.sources[0].vault}))
    assert relied_on(listed(reachable), 1.0).created == NOON
    assert "is not in a reachable vault" in relied_on(listed(offline), 1.0).said


def test_a_cluster_that_is_being_brought_back_is_known_by_what_is_held_in_it() -> None:
    """This also detects a restore that was started on another machine."""
    names = ("api", "mail", "shop", "web")
    objects = [{"kind": DEPLOYMENT, "metadata": {"namespace": "shop", "name": name}, "spec": {}} for name in names]
    assert not unfinished({DEPLOYMENT: objects})
    (message,) = unfinished({DEPLOYMENT: [holds.hold(obj) for obj in objects], POOLER: []})
    assert message.endswith("restored: Deployment shop/api, Deployment shop/mail, Deployment shop/shop, and 1 more")
    (refusal,) = refusals(Drill("d", "", 1.0, (), (), 3, 60.0), Facts(NOON, lab=True, restores=(message,)))
    assert (refusal.name, refusal.may_be_forced) == ("restoring", True)


def node(name: str, *conditions: tuple[str, str], etcd: bool = True) -> dict[str, Any]:
    return {
        "metadata": {"name": name, "labels": {"node-role.kubernetes.io/etcd": "true"} if etcd else {}},
        "status": {"conditions": [{"type": kind, "status": status} for kind, status in conditions]},
    }


def test_members_of_etcd_are_told_by_their_nodes() -> None:
    nodes = [
        node("s1", ("Ready", "True"), ("EtcdIsVoter", "True")),
        node("s2", ("Ready", "True"), ("EtcdIsVoter", "False")),
        node("s3", ("Ready", "Unknown")),
        node("s4", ("Ready", "True")),
        node("w1", ("Ready", "True"), etcd=False),
    ]
    assert members(nodes) == (
        Member("s1", well=True),
        Member("s2", well=False),
        Member("s3", well=False),
        Member("s4", well=True),
    )


def pod(name: str, where: str, app: str, **metadata: Any) -> dict[str, Any]:
    return {
        "metadata": {"namespace": "a", "name": name, "labels": {"app": app}, **metadata},
        "spec": {"nodeName": where},
    }


@pytest.mark.parametrize(
    ("selector", "where"),
    [
        ({"matchLabels": {"app": "web"}}, {"w1": 2, "w2": 1}),
        ({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}, {"w2": 1}),
        ({}, {"w1": 2, "w2": 2}),
        (None, {}),
    ],
)
def test_where_a_budgets_pods_are(selector: dict[str, Any] | None, where: dict[str, int]) -> None:
    manifest = {
        "metadata": {"namespace": "a", "name": "web"},
        "spec": {"selector": selector},
        "status": {"disruptionsAllowed": 1},
    }
    daemon = [{"kind": "DaemonSet", "name": "agent", "controller": True}]
    pods = [
        pod("1", "w1", "web"),
        pod("2", "w1", "web"),
        pod("3", "w2", "web"),
        pod("4", "w2", "db"),
        pod("5", "w2", "web", deletionTimestamp="2026-03-01T12:00:00Z"),
        pod("6", "w2", "web", ownerReferences=daemon),
        pod("7", "w2", "web", namespace="b"),
        pod("8", "", "web"),
        pod("9", "w2", "web", annotations={"kubernetes.io/config.mirror": "x"}),
    ]
    parsed = budget(manifest, pods)
    assert (parsed.name, parsed.allowed, parsed.pods) == ("a/web", 1, where)


@pytest.mark.parametrize(
    ("own", "theirs", "same"),
    [
        ({"10.0.0.3", "k3s-w1"}, {"198.51.100.7", "10.0.0.3"}, True),
        ({"10.0.0.3", "k3s-w1"}, {"198.51.100.8", "10.0.0.4"}, False),
        ({"2001:db8:1::1"}, {"2001:db8:1::/64"}, True),
        ({"2001:db8:2::1"}, {"2001:db8:1::/64", "10.0.0.3"}, False),
        (set(), {"10.0.0.3"}, False),
    ],
)
def test_a_machine_is_told_by_its_addresses(own: set[str], theirs: set[str], same: bool) -> None:
    """A rebuilt cluster has the same node names as the original."""
    assert same_machine(own, theirs) is same


def postgres(name: str, instances: int = 2, **spec: Any) -> dict[str, Any]:
    """Return a CloudNativePG cluster whose first instance is the primary."""
    return {
        "metadata": {"namespace": "a", "name": name},
        "spec": {"instances": instances, **spec},
        "status": {"currentPrimary": f"{name}-1"},
    }


def test_clusters_whose_commits_no_replica_has() -> None:
    synchronous = {"synchronous": {"method": "any", "number": 1}}
    clusters = [
        postgres("fast"),
        postgres("safe", postgresql=synchronous),
        postgres("older", minSyncReplicas=1),
        postgres("alone", 1),
        postgres("away"),
    ]
    pods = [pod(f"{name}-1", "w1", "db") for name in ("fast", "safe", "older", "alone")]
    assert asynchronous(clusters, pods) == {"a/fast": "w1"}


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    """Serve an API that has only Leases."""
    with memory_api() as api:
        api.resources = [LEASES]
        yield api


def test_the_node_that_drkit_runs_on() -> None:
    remote = cast("Node", object())
    pods = [{"metadata": {"name": "drkit-drills-1-x"}, "spec": {"nodeName": "w2"}}]
    assert own_node({"w1": remote, "w2": remote}, pods, "drkit-drills-1-x") == "w2"
    assert own_node({"w1": LocalNode("w1"), "w2": remote}, pods, "") == "w1"
    assert own_node({"w1": remote}, pods, "") == ""


def unread() -> Catalogue:
    """Fail the test if the vaults are read."""
    raise AssertionError


def unreachable() -> Catalogue:
    raise VaultUnreachable("the box does not answer")


def found_out(
    memory: MemoryApi,
    drills: Drills,
    catalogue: Callable[[], Catalogue],
    *,
    lab: bool,
    holder: str = "",
    nodes: Sequence[Object] = (),
) -> Facts:
    """Collect the preconditions on a cluster that has no objects except ``nodes``."""
    return gather(
        now=NOON,
        drills=drills,
        lab=lab,
        prepared=(),
        found={NODE: nodes},
        problems=(),
        api=connect(memory.access, PROMPT),
        catalogue=catalogue,
        holder=holder,
    )


def test_the_age_of_the_backup_counts_outside_of_labs(memory: MemoryApi) -> None:
    load_catalog = partial(listed, point(verified="checksums"))
    assert found_out(memory, Drills(), unread, lab=True).backup == Backup()
    assert found_out(memory, Drills(backup_limit=60.0), load_catalog, lab=True).backup == Backup(NOON, limit=60.0)
    assert found_out(memory, Drills(), load_catalog, lab=False).backup == Backup(NOON, limit=BACKUP_LIMIT)
    assert found_out(memory, Drills(), unreachable, lab=False).backup == Backup(
        said="the box does not answer", limit=BACKUP_LIMIT
    )


@pytest.mark.parametrize(("watchdog", "named"), [("10.0.0.3", True), ("w1", True), ("10.0.0.4", False), (None, False)])
def test_a_watchdog_that_is_hit_is_known_by_its_address_too(watchdog: str | None, named: bool) -> None:
    node = {"metadata": {"name": "w1"}, "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.3"}]}}
    drill = Drill("d", "", 1.0, (), (Injection("power-off", "w1", 0.0, 1.0),), 3, 60.0)
    affected = hit_by(drill, watchdog, [node])
    assert "w1" in affected
    assert (watchdog in affected) is named


@pytest.mark.parametrize("watchdog", ["w1", "10.0.0.3", "198.51.100.3"])
def test_a_watchdog_is_known_by_any_of_its_addresses(memory: MemoryApi, watchdog: str) -> None:
    addresses = [{"type": "InternalIP", "address": "10.0.0.3"}, {"type": "ExternalIP", "address": "198.51.100.3"}]
    node = {"metadata": {"name": "w1"}, "status": {"addresses": addresses}}
    assert found_out(memory, Drills(watchdog=watchdog), unread, lab=True, nodes=[node]).watchdog == "w1"
    assert found_out(memory, Drills(watchdog="local"), unread, lab=True, nodes=[node]).watchdog == "local"


def test_who_holds_the_lease_is_not_in_his_own_way(memory: MemoryApi) -> None:
    with hold(connect(memory.access, PROMPT), "drill", timing=Timing(look=0.02)) as held:
        assert found_out(memory, Drills(), unread, lab=True, holder=held.identity).held is None
        other = found_out(memory, Drills(), unread, lab=True).held
        assert other is not None
        assert other.holder == held.identity
    assert found_out(memory, Drills(), unread, lab=True).held is None
