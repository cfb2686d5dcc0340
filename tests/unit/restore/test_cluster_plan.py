"""Step order of a cluster restore, in both modes and for partial restores."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.k3s import DatastoreType
from drkit.common.errors import PreflightFailed
from drkit.restore import fencing
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import (
    ETCD,
    MANIFESTS,
    PARTIAL,
    ArchiveSpec,
    CnpgClusterSpec,
    DatabaseSpec,
    DatastoreRestoreSpec,
    MachineSpec,
    RebuildSpec,
    VolumeSpec,
)
from drkit.restore.request import RestoreRequest
from drkit.steps.step_graph import NodeDetails, RestorePlan, Step, parse_plan, sort_steps

FILES = ArchiveSpec("server-files/k3s-mgr", 5000)


def _cluster(name: str, *databases: str) -> CnpgClusterSpec:
    filled = tuple(DatabaseSpec(database, ArchiveSpec(f"database/{name}/{database}", 1000)) for database in databases)
    return CnpgClusterSpec(name, filled, ArchiveSpec(f"globals/{name}", 10))


def reference(mode: str = ETCD) -> RebuildSpec:
    """Return the reference cluster: one server, two agents, one CloudNativePG cluster with two databases."""
    return RebuildSpec(
        target="new-cluster",
        mode=mode,
        provider="hetzner",
        servers=(MachineSpec("k3s-mgr", "k3s-mgr", FILES),),
        agents=(MachineSpec("k3s-w1", "k3s-w1"), MachineSpec("k3s-w2", "k3s-w2")),
        version="v1.34.4+k3s1",
        datastore=DatastoreRestoreSpec(DatastoreType.EMBEDDED_ETCD, ArchiveSpec("datastore", 10_000_000))
        if mode == ETCD
        else None,
        manifests=ArchiveSpec("manifests", 100_000),
        clusters=(_cluster("postgres/main-db", "docfast", "docfast_staging"),),
        balancer=True,
        dns=("docfast.dev",),
        health=True,
    )


@st.composite
def restore_specs(draw: st.DrawFn) -> RebuildSpec:
    """Generate any valid restore specification."""
    mode = draw(st.sampled_from([ETCD, MANIFESTS, PARTIAL]))
    names = draw(st.lists(st.sampled_from([f"n{number}" for number in range(8)]), min_size=1, unique=True))
    count = draw(st.integers(1, len(names)))
    kind = draw(st.sampled_from(list(DatastoreType)))
    clusters = draw(
        st.dictionaries(
            st.sampled_from(["postgres/main-db", "shop/db", "a/b"]),
            st.lists(st.sampled_from(["docfast", "x/y", "postgres"]), unique=True),
        )
    )
    dsn_databases = draw(st.lists(st.sampled_from(["billing", "crm"]), unique=True))
    manifests = ArchiveSpec("manifests", 7)
    return RebuildSpec(
        target="new-cluster",
        mode=mode,
        provider=draw(st.sampled_from(["hetzner", "lab", "ssh"])),
        servers=() if mode == PARTIAL else tuple(MachineSpec(name, "", FILES) for name in names[:count]),
        agents=() if mode == PARTIAL else tuple(MachineSpec(name) for name in names[count:]),
        datastore=DatastoreRestoreSpec(kind, ArchiveSpec("datastore", 9)) if mode == ETCD else None,
        manifests=manifests if mode == MANIFESTS else draw(st.sampled_from([None, manifests])),
        clusters=tuple(_cluster(name, *databases) for name, databases in clusters.items()),
        databases=tuple(DatabaseSpec(name, ArchiveSpec(f"database/{name}", 3)) for name in dsn_databases),
        dsn_roles=("globals/billing",) if dsn_databases else (),
        volumes=()
        if mode == PARTIAL
        else tuple(
            VolumeSpec(f"docfast/{name}", ArchiveSpec(f"volumes/docfast/{name}", 5), "k3s-w1")
            for name in draw(st.lists(st.sampled_from(["uploads", "cache"]), unique=True))
        ),
        request=RestoreRequest(
            only=("manifests/docfast/Deployment/web",) if mode == PARTIAL else (),
            replace=draw(st.booleans()),
            old_is_dead=draw(st.booleans()),
        ),
        balancer=mode != PARTIAL and draw(st.booleans()),
        dns=("docfast.dev",) if mode != PARTIAL and draw(st.booleans()) else (),
        health=mode != PARTIAL and draw(st.booleans()),
        patches=mode != PARTIAL and draw(st.booleans()),
    )


def prerequisites(steps: tuple[Step, ...]) -> dict[str, set[str]]:
    """Return the transitive dependencies of each step."""
    found: dict[str, set[str]] = {}
    for step in sort_steps(steps):
        found[step.id] = set(step.needs).union(*(found[dependency] for dependency in step.needs))
    return found


def step_ids(steps: tuple[Step, ...], action: str) -> list[str]:
    """Return the ids of the steps with this action, in plan order."""
    return [step.id for step in steps if step.action == action]


@given(restore_specs())
def test_plan_is_deterministic_and_topologically_sorted(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    assert steps == cluster_plan.build_cluster_steps(spec)
    RestorePlan("new-cluster", steps, ())
    read: set[str] = set()
    for step in steps:
        assert set(step.needs) <= read
        read.add(step.id)
    assert all(step.title and step.action for step in steps)


@given(restore_specs())
def test_workloads_resume_only_after_verification_and_fencing(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    required = prerequisites(steps)
    for released in step_ids(steps, cluster_plan.RESUME_WORKLOADS):
        data = {
            step.id for step in steps if step.action.removeprefix("pod-") in {"verify", "rename-database", "settings"}
        }
        assert data <= required[released]
        assert set(step_ids(steps, fencing.FENCE)) <= required[released]
        assert set(step_ids(steps, cluster_plan.POSTGRES)) <= required[released]
        assert set(step_ids(steps, cluster_plan.VERIFY_VOLUME)) <= required[released]
        assert len(step_ids(steps, cluster_plan.VERIFY_VOLUME)) == len(spec.volumes)
    assert len(step_ids(steps, cluster_plan.RESUME_WORKLOADS)) == (spec.mode != PARTIAL)


@given(restore_specs())
def test_dns_is_changed_last(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    for last in step_ids(steps, cluster_plan.DNS):
        assert prerequisites(steps)[last] == {step.id for step in steps} - {last}


@given(restore_specs())
def test_k3s_starts_only_on_a_fully_prepared_machine(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    required = prerequisites(steps)
    for _, machine in spec.machines:
        starts = [
            step.id
            for step in steps
            if step.action in {"datastore", "start", "join"} and step.details_as(NodeDetails).name == machine.name
        ]
        assert starts
        for step in starts:
            assert {f"{action} {machine.name}" for action in ("server", "mark", "k3s", "files")} <= required[step]
        # The k3s installer overwrites the unit and environment files, which hold the old node's settings.
        assert f"k3s {machine.name}" in required[f"files {machine.name}"]
    if spec.provider == "ssh":
        assert not step_ids(steps, cluster_plan.NETWORK)


@given(restore_specs())
def test_etcd_members_join_one_at_a_time(spec: RebuildSpec) -> None:
    """Agents wait for all servers, but not for each other."""
    steps = cluster_plan.build_cluster_steps(spec)
    required = prerequisites(steps)
    joins = step_ids(steps, cluster_plan.JOIN)
    servers = [f"join {machine.name}" for machine in spec.servers[1:]]
    agents = [f"join {machine.name}" for machine in spec.agents]
    assert joins == servers + agents
    with_etcd = spec.datastore is None or spec.datastore.kind is DatastoreType.EMBEDDED_ETCD
    for earlier, later in pairwise(servers):
        assert (earlier in required[later]) is with_etcd
    for agent in agents:
        assert set(servers) <= required[agent]
        assert not set(agents) & required[agent]


@given(restore_specs())
def test_only_cnpg_databases_wait_for_their_primary(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    required = prerequisites(steps)
    for step in steps:
        if step.action.startswith(cluster_plan.POD_PREFIX):
            primary = f"postgres {vars(step.details)['cluster']}" if spec.mode != PARTIAL else "check-api"
            assert primary in required[step.id]
        elif step.action == "create":
            assert not {step_id for step_id in required[step.id] if step_id.startswith(("server", "start", "postgres"))}


@given(restore_specs())
def test_replace_fences_the_old_cluster_before_creating_servers(spec: RebuildSpec) -> None:
    steps = cluster_plan.build_cluster_steps(spec)
    required = prerequisites(steps)
    fences = step_ids(steps, fencing.FENCE)
    creations = step_ids(steps, cluster_plan.PROVISION)
    assert all((set(fences) <= required[step]) is bool(spec.request.replace) for step in creations) or not creations
    assert all(("--old-is-dead" in step.title) is spec.request.old_is_dead for step in steps if step.id in fences)


@given(restore_specs())
def test_request_and_details_survive_the_journal(spec: RebuildSpec) -> None:
    request = replace(spec.request, at=datetime(2026, 3, 1, tzinfo=UTC), namespaces=(("a", "b"),))
    plan = RestorePlan("new-cluster", cluster_plan.build_cluster_steps(spec), (), request=request)
    assert parse_plan(json.loads(json.dumps(plan.as_json()))) == plan


def test_journal_with_an_unknown_option_is_not_resumed() -> None:
    document = RestorePlan("new-cluster", (), ()).as_json()
    document["request"]["of_a_later_version"] = True
    with pytest.raises(PreflightFailed, match="another version"):
        parse_plan(document)


@pytest.mark.parametrize("given_once", [RestoreRequest(old_is_dead=True), RestoreRequest(switch_off=True)])
def test_switch_applies_whether_given_at_the_start_or_on_resume(given_once: RestoreRequest) -> None:
    journaled = parse_plan(RestorePlan("new-cluster", (), (), request=given_once).as_json()).request
    assert journaled.resumed_with(RestoreRequest()) == given_once
    assert RestoreRequest(mode=ETCD).resumed_with(given_once) == replace(given_once, mode=ETCD)


def test_steps_of_reference_cluster_in_etcd_mode() -> None:
    assert [step.id for step in cluster_plan.build_cluster_steps(reference())] == [
        "network",
        *(
            f"{action} {name}"
            for action in ("server", "mark", "k3s", "files")
            for name in ("k3s-mgr", "k3s-w1", "k3s-w2")
        ),
        "datastore k3s-mgr",
        "first-start k3s-mgr",
        "remove-stale-objects",
        "start k3s-mgr",
        "join k3s-w1",
        "join k3s-w2",
        "labels",
        "postgres postgres/main-db",
        "roles postgres/main-db",
        *(
            f"{action} postgres/main-db/{name}"
            for name in ("docfast", "docfast_staging")
            for action in ("create", "load", "analyze", "verify", "rename-database", "settings")
        ),
        "owners",
        "fence",
        "resume-workloads",
        "objects",
        "balancer",
        "health",
        "dns",
    ]


def test_manifests_mode_applies_objects_before_creating_databases() -> None:
    steps = cluster_plan.build_cluster_steps(reference(MANIFESTS))
    ids = [step.id for step in steps]
    assert not {"datastore k3s-mgr", "first-start k3s-mgr", "remove-stale-objects"} & set(ids)
    required = prerequisites(steps)
    assert "labels" in required["objects apply"]
    assert "objects apply" in required["postgres postgres/main-db"]
    assert next(step for step in steps if step.id == "files k3s-mgr").title.startswith("copy rewritten")


@pytest.mark.parametrize("mode", [ETCD, MANIFESTS])
def test_owners_are_restored_between_load_and_release(mode: str) -> None:
    """Operator 1.25 writes into every database once it owns the pooler's Secret; released poolers need that done."""
    required = prerequisites(cluster_plan.build_cluster_steps(reference(mode)))
    assert {"rename-database postgres/main-db/docfast", "rename-database postgres/main-db/docfast_staging"} <= required[
        "owners"
    ]
    assert "owners" in required["resume-workloads"]


def test_partial_restore_touches_no_machines() -> None:
    spec = RebuildSpec(
        target="new-cluster",
        mode=PARTIAL,
        manifests=ArchiveSpec("manifests"),
        request=RestoreRequest(only=("manifests/docfast/Deployment/web",)),
        clusters=(_cluster("postgres/main-db", "docfast"),),
    )
    ids = [step.id for step in cluster_plan.build_cluster_steps(spec)]
    assert ids[:3] == ["check-api", "objects apply", "roles postgres/main-db"]
    assert not [
        step_id for step_id in ids if step_id.startswith(("server", "postgres", "resume-workloads", "dns", "fence"))
    ]


def test_etcd_mode_requires_a_datastore() -> None:
    with pytest.raises(ValueError, match="without a datastore"):
        cluster_plan.build_cluster_steps(RebuildSpec(target="x", mode=ETCD, servers=(MachineSpec("a"),)))


def test_rehearsal_skips_fencing_and_shows_its_expiry() -> None:
    expires = "2026-03-02T12:00:00Z"
    spec = replace(reference(MANIFESTS), balancer=False, dns=(), health=False, request=RestoreRequest(expires=expires))
    steps = cluster_plan.build_cluster_steps(spec)
    assert fencing.FENCE not in {step.action for step in steps}
    assert [step.action for step in steps if expires in step.title] == [cluster_plan.RESUME_WORKLOADS]
