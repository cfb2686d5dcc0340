"""The reasons for refusing a drill, each tested with and without its trigger."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.config.times import hours
from drkit.drill.faults.port import Prepared
from drkit.drill.lease import Held
from drkit.drill.safety import refusals as reasons
from drkit.drill.safety.facts import Backup, Budget, Facts, Member
from drkit.drill.safety.refusals import FINAL, FORCEABLE, Refusal, check_names, overridden, refusals, standing
from drkit.drill.values import HTTP, NOTHING_LOST, PROMOTED, SQL_WRITE, Drill, Injection, Probe
from drkit.drill.whole import Problem
from drkit.errors import UsageError

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
SERVERS = tuple(Member(f"s{number}", well=True) for number in (1, 2, 3))
WELL = Facts(NOON, lab=True, watchdog="local", members=SERVERS)


def drill(*faults: tuple[str, str, float, float]) -> Drill:
    """Return a drill with faults given as (kind, target, delay, duration)."""
    return Drill("worker-down", "a worker is lost", 5, (), tuple(Injection(*fault) for fault in faults), 5, 60)


def one(fault: str = "isolate", target: str = "w1") -> Drill:
    return drill((fault, target, 0, 30))


def names(wanted: Drill, facts: Facts, *prepared: Prepared) -> list[str]:
    hits = prepared or tuple(Prepared(hits=(injection.target,)) for injection in wanted.injections)
    return [refusal.name for refusal in refusals(wanted, replace(facts, prepared=hits))]


def said(wanted: Drill, facts: Facts, *prepared: Prepared) -> str:
    """Return the message of the only refusal."""
    hits = prepared or tuple(Prepared(hits=(injection.target,)) for injection in wanted.injections)
    (refusal,) = refusals(wanted, replace(facts, prepared=hits))
    return refusal.sentence


def test_nothing_is_said_against_a_drill_of_one_worker() -> None:
    assert names(one(), WELL) == []
    assert names(one("power-off"), WELL, Prepared(hits=("w1",), dies=True, watched=True)) == []


def test_a_real_cluster_takes_what_it_was_told_to() -> None:
    real = replace(WELL, lab=False)
    assert names(one(), real) == ["not-allowed"]
    assert names(one(), replace(real, allowed=("worker-down",))) == []
    (refusal,) = refusals(one(), replace(real, prepared=(Prepared(),)))
    assert standing([refusal], FORCEABLE) == (refusal,)


def test_a_scenario_for_labs_alone_is_never_a_real_clusters() -> None:
    planned = replace(one(), lab_only=True)
    assert names(planned, WELL) == []
    assert "for labs only" in said(planned, replace(WELL, lab=False, allowed=("worker-down",)))


def test_a_fault_that_cannot_be_done() -> None:
    assert said(one(), WELL, Prepared("there is no nft")) == "isolate of w1: there is no nft"


def test_drkit_takes_no_power_from_itself() -> None:
    disruptive = Prepared(hits=("w1",), dies=True), Prepared(hits=("w1",), disturbs_hosts=True)
    for prepared in disruptive:
        assert names(one(), replace(WELL, here="w1"), prepared) == ["impossible"]
        assert names(one(), replace(WELL, here="w2"), prepared) == []
    assert names(one(), replace(WELL, here="w1"), Prepared(hits=("w1",))) == []


def test_a_service_that_its_probes_do_not_reach() -> None:
    blocked = replace(WELL, silent=("postgres/main-db-rw does not answer s1",))
    assert said(one(), blocked) == "postgres/main-db-rw does not answer s1"
    assert standing(refusals(one(), replace(blocked, prepared=(Prepared(),))), FORCEABLE)


def test_somebody_else_works_on_the_cluster() -> None:
    held = Held("host-1", "drill other", "2026-03-01T11:00:00Z", "2026-03-01T11:59:59Z")
    message = said(one(), replace(WELL, held=held))
    assert "drill other" in message
    assert "2026-03-01T11:00:00Z" in message


def test_a_restore_that_is_at_work() -> None:
    facts = replace(WELL, restores=("target spare, by process 7",), prepared=(Prepared(hits=("w1",)),))
    refused = refusals(one(), facts)
    assert [(refusal.name, refusal.sentence) for refusal in refused] == [
        ("restoring", "a restore is in progress: target spare, by process 7")
    ]
    assert standing(refused, ["restoring"]) == ()


def test_a_cluster_that_is_not_whole() -> None:
    problems = tuple(Problem(f"node w{number}", "is not ready") for number in range(8))
    assert said(one(), replace(WELL, problems=problems[:1])) == "the cluster is not healthy: node w0 is not ready"
    assert said(one(), replace(WELL, problems=problems)).endswith("node w4 is not ready; and 3 more")


@pytest.mark.parametrize(
    ("fault", "unwell", "members", "refused"),
    [
        ("isolate", (), SERVERS, False),
        ("isolate", ("s2",), SERVERS, True),
        ("isolate", ("s1",), SERVERS, False),
        ("isolate", ("s2", "s3"), SERVERS, True),
        ("isolate", (), SERVERS[:2], True),
        ("isolate", (), SERVERS[:1], False),
        ("isolate", (), (), False),
        ("delete-pod", ("s2",), SERVERS, False),
        ("isolate-from-api", ("s2",), SERVERS, False),
        ("fill-disk", ("s2",), SERVERS, True),
    ],
)
def test_etcd_keeps_its_quorum(fault: str, unwell: tuple[str, ...], members: tuple[Member, ...], refused: bool) -> None:
    """A single-member cluster is exempt, because it has no majority to lose."""
    current = tuple(Member(member.name, member.name not in unwell) for member in members)
    assert names(one(fault, "s1"), replace(WELL, members=current)) == ["quorum"] * refused


def test_a_cluster_without_quorum_is_not_the_workers_fault() -> None:
    members = (Member("s1", well=True), Member("s2", well=False), Member("s3", well=False))
    assert names(one(), replace(WELL, members=members)) == []


def test_two_servers_at_the_same_time() -> None:
    both = drill(("isolate", "s1", 0, 30), ("restart-service", "s2", 10, 5))
    assert names(both, WELL) == ["quorum", "several-nodes"]
    assert "without s1, s2 there are 1 healthy members left of 3, and 2 are needed" in next(
        refusal.sentence for refusal in refusals(both, replace(WELL, prepared=_hits(both)))
    )


def _hits(wanted: Drill) -> tuple[Prepared, ...]:
    return tuple(Prepared(hits=(injection.target,)) for injection in wanted.injections)


@pytest.mark.parametrize(
    ("faults", "refused"),
    [
        ([("isolate", "w1", 0, 30), ("isolate", "w2", 29, 30)], True),
        ([("isolate", "w1", 0, 30), ("isolate", "w2", 30, 30)], False),
        ([("isolate", "w1", 0, 30), ("isolate", "w1", 10, 30)], False),
        ([("isolate", "w1", 0, 0), ("isolate", "w2", 0, 0)], True),
        ([("isolate", "w1", 0, 90), ("isolate", "w1", 40, 10), ("isolate", "w2", 40, 30)], True),
        ([("isolate", "w1", 0, 70), ("isolate", "w1", 40, 10), ("isolate", "w2", 40, 30)], False),
    ],
)
def test_one_node_at_a_time(faults: list[tuple[str, str, float, float]], refused: bool) -> None:
    assert names(drill(*faults), WELL) == ["several-nodes"] * refused


@pytest.mark.parametrize(("pause", "refused"), [(0.0, True), (59.0, True), (60.0, False)])
def test_a_machine_that_was_off_is_back_only_when_it_has_booted(pause: float, refused: bool) -> None:
    both = drill(("power-off", "s1", 0, 30), ("power-off", "s2", 30 + pause, 30))
    hits = tuple(Prepared(hits=(injection.target,), dies=True, watched=True) for injection in both.injections)
    assert names(both, WELL, *hits) == ["quorum", "several-nodes"] * refused


def test_a_fault_that_hits_several_nodes_by_itself() -> None:
    assert said(one(), WELL, Prepared(hits=("w2", "w1"))).endswith("w1, w2")


def test_deleted_pods_take_no_node_with_them() -> None:
    pods = one("delete-pod")
    assert names(pods, WELL, Prepared(hits=("w2", "w1"))) == []
    both = drill(("delete-pod", "w1", 0, 30), ("isolate", "w2", 10, 5))
    assert names(both, WELL) == []


@given(
    faults=st.lists(
        st.tuples(st.just("isolate"), st.sampled_from(["w1", "w2"]), st.integers(0, 50), st.integers(1, 50)), max_size=4
    )
)
def test_overlapping_is_what_a_clock_sees(faults: list[tuple[str, str, float, float]]) -> None:
    begins = [sum(fault[2] for fault in faults[: number + 1]) for number in range(len(faults))]
    targets_per_second = (
        {target for (_, target, _, lasts), begin in zip(faults, begins, strict=True) if begin <= second < begin + lasts}
        for second in range(300)
    )
    assert names(drill(*faults), WELL) == ["several-nodes"] * any(len(targets) > 1 for targets in targets_per_second)


@pytest.mark.parametrize(
    ("backup", "told"),
    [
        (Backup(), None),
        (Backup(NOON - timedelta(hours=26), limit=26 * 3600), None),
        (Backup(NOON - timedelta(hours=26, seconds=1), limit=26 * 3600), "is 26 h 0 min old: more than 26 h 0 min"),
        (Backup(limit=26 * 3600), "there is no recovery point"),
        (Backup(said="the vault does not answer", limit=26 * 3600), "the vault does not answer"),
        (Backup(said="the vault does not answer"), None),
    ],
)
def test_a_backup_is_young_enough_and_verified(backup: Backup, told: str | None) -> None:
    facts = replace(WELL, backup=backup)
    assert names(one(), facts) == ([] if told is None else ["backup-age"])
    if told is not None:
        assert told in said(one(), facts)


def test_outside_of_the_hours() -> None:
    assert names(one(), replace(WELL, hours=hours("11:00-13:00"))) == []
    assert said(one(), replace(WELL, hours=hours("01:00-05:00"))) == (
        "it is 2026-03-01T12:00:00Z, and drills may begin at 01:00-05:00 UTC (drills.hours)"
    )


@pytest.mark.parametrize(("watchdog", "refused"), [("", True), ("local", False), ("w1", False)])
def test_who_undoes_what_befalls_a_dead_host(watchdog: str, refused: bool) -> None:
    """If the configured watchdog is itself affected, another host takes over."""
    facts = replace(WELL, watchdog=watchdog)
    prepared = Prepared(hits=("w1",), dies=True, watched=True)
    assert names(one("power-off"), facts, prepared) == ["no-watchdog"] * refused
    assert names(one(), replace(WELL, watchdog="")) == []


def test_probes_need_a_node_to_go_through() -> None:
    write, colocated = (Probe(via, SQL_WRITE, "", 0.2, 2, 10, options={"via": via}) for via in ("spared", "hit"))
    page = Probe("page", HTTP, "", 0.2, 2, 10)
    planned = replace(one(), probes=(write, page, colocated))
    isolation = Prepared(hits=("w1",), disturbs_hosts=True)
    assert said(planned, replace(WELL, nodes=("w1",)), isolation).endswith("none is left to tunnel spared through")
    assert names(planned, replace(WELL, nodes=("w1", "w2")), isolation) == []
    assert names(planned, replace(WELL, nodes=("w1",))) == []
    assert names(replace(planned, probes=(page, colocated)), replace(WELL, nodes=("w1",)), isolation) == []


def test_a_budget_that_a_drain_would_break_is_told() -> None:
    satisfied, blocking = Budget("a/kept", 1, {"w1": 1}), Budget("a/broken", 0, {"w1": 2, "w2": 5})
    (refusal,) = refusals(one("drain"), replace(WELL, budgets=(satisfied, blocking), prepared=(Prepared(hits=("w1",)),)))
    assert (refusal.name, refusal.warns) == ("disruption-budget", True)
    assert "a/broken allows 0 disruptions and covers 2 pods on the node" in refusal.sentence
    assert standing([refusal], ()) == overridden([refusal], FORCEABLE) == ()
    assert names(one(), replace(WELL, budgets=(blocking,))) == []


EVERY = [Refusal(name, "", may_be_forced=name in FORCEABLE) for name in (*FORCEABLE, *FINAL)]


@given(found=st.lists(st.sampled_from(EVERY)), forced=st.sets(st.sampled_from(FORCEABLE)))
def test_force_overrides_what_it_names(found: list[Refusal], forced: set[str]) -> None:
    remaining, waived = standing(found, forced), overridden(found, forced)
    assert sorted([*remaining, *waived], key=lambda refusal: refusal.name) == sorted(found, key=lambda refusal: refusal.name)
    assert {refusal.name for refusal in waived} <= forced
    assert not any(refusal.may_be_forced and refusal.name in forced for refusal in remaining)


def test_commits_that_no_replica_has_are_told_before_they_are_lost() -> None:
    planned = replace(one("power-off"), expect=(PROMOTED,), hold=(NOTHING_LOST,))
    facts = replace(WELL, prepared=(Prepared(hits=("w1",)),), asynchronous={"shop/db": "w2", "postgres/main-db": "w1"})
    (refusal,) = refusals(planned, facts)
    assert (refusal.name, refusal.warns) == ("asynchronous", True)
    assert refusal.sentence.startswith("postgres/main-db acknowledges")
    assert refusals(replace(planned, expect=()), facts) == ()
    assert refusals(replace(planned, hold=()), facts) == ()


@pytest.mark.parametrize("name", [*FINAL, reasons.BUDGET, reasons.ASYNCHRONOUS, "nonsense", ""])
def test_what_cannot_be_forced_is_said(name: str) -> None:
    with pytest.raises(UsageError) as caught:
        check_names(["quorum", name])
    assert caught.value.hint


def test_what_can_be_forced() -> None:
    check_names([*FORCEABLE, reasons.ALL])


def test_reasons_have_one_name_each() -> None:
    all_names: list[Any] = [*FORCEABLE, *FINAL, reasons.BUDGET, reasons.ASYNCHRONOUS]
    assert len(set(all_names)) == len(all_names)
