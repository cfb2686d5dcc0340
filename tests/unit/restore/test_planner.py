"""Planning a cluster's restore from the backup, the target and the user's options."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.errors import ConfigurationError, DrkitError, NoSuchPoint, PreflightFailed, UsageError
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.restore.engine.request_checks import check_request
from drkit.restore.rebuild.node_setups import WriteNodeFiles
from drkit.restore.rebuild.node_steps import InstallK3s
from drkit.restore.rebuild.provision import CreateMachine
from drkit.sources.postgres.restore.cnpg_step import RecreateCluster
from drkit.sources.postgres.restore.database_steps import CreateRoles, LoadDatabase, planned_loads
from drkit.sources.volumes.steps import LoadVolume
from drkit.steps.base import RestorePlan, sort_steps
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.target.machines import assign_old_nodes
from tests.support.builders import source
from tests.support.restore.planning import (
    MAIN,
    NODES,
    REFERENCE,
    actions,
    database,
    make_backup,
    reference_plan,
    reference_sources,
    resolve_restore,
)
from tests.support.restore.step_runner import ETCD, MANIFESTS, PARTIAL


def databases(plan: RestorePlan) -> list[str]:
    return [load.database for load in planned_loads(plan, Ref.parse(MAIN))]


def machine_names(plan: RestorePlan, role: str) -> list[str]:
    return [machine.name for machine in plan.machines if machine.role == role]


def empty_volumes(plan: RestorePlan) -> set[str]:
    return set(plan.losses[0].removeprefix("no backup of ").partition(":")[0].split(", "))


def test_reference_cluster_is_restored_unchanged() -> None:
    plan = reference_plan()
    assert plan.mode == ETCD
    assert [(step.machine.name, step.machine.old_node, step.source) for step in plan.steps_of(WriteNodeFiles)] == [
        (name, name, f"server-files/{name}") for name in NODES
    ]
    assert databases(plan) == ["docfast", "docfast_staging"]
    assert {step.version for step in plan.steps_of(InstallK3s)} == {"v1.34.4+k3s1"}
    assert {"balancer", "public-names", "patches"} & set(actions(plan)) == {"balancer", "public-names"}
    assert plan.steps_of(UpdateDns)
    assert "docfast.dev: drkit changes the DNS record" in plan.notes
    assert "topology" in {planned.source for planned in plan.sources}


@pytest.mark.parametrize(
    ("collection", "balancer"), [("load_balancers", True), ("floating_ips", True), ("volumes", False)]
)
def test_load_balancers_and_floating_ips_are_taken_over_by_default(collection: str, balancer: bool) -> None:
    backup = replace(make_backup(reference_sources()), topology={"hetzner": {collection: [{"name": "entry", "id": 1}]}})
    assert ("balancer" in actions(resolve_restore(backup, target={"servers": ["k3s-mgr"]}))) is balancer


def test_omitted_databases_and_volumes_cause_warnings() -> None:
    plan = resolve_restore(make_backup(reference_sources()))
    assert "database/billing is skipped: target new-cluster has no database for it" in plan.warnings
    assert plan.skipped == ("database/billing",)
    assert empty_volumes(plan) == {"docfast/uploads"}
    assert any("docfast/uploads" in warning and "Deployment docfast/web" in warning for warning in plan.warnings)


@pytest.mark.parametrize(("counted", "without_backup"), [(1, ()), (3, ("2 of 3 CloudNativePG clusters",))])
def test_cnpg_clusters_without_database_backup_cause_a_warning(counted: int, without_backup: tuple[str, ...]) -> None:
    rest = dict.fromkeys(("version", "kind", "digest", "resource_version"), "")
    kinds = {
        "a": {
            **rest,
            "namespaced": True,
            "verbs": [],
            "listed": counted,
            "group": "postgresql.cnpg.io",
            "plural": "clusters",
            "objects": counted,
        }
    }
    backup = make_backup(reference_sources())
    manifests = backup.sources["manifests"].replace(details={"kinds": kinds})

    plan = resolve_restore(replace(backup, sources={**backup.sources, "manifests": manifests}))

    assert empty_volumes(plan) == {"docfast/uploads", *without_backup}
    assert any("no backup of their databases" in warning for warning in plan.warnings) is bool(without_backup)


def test_backed_up_volumes_are_restored_into_renamed_claims() -> None:
    volumes = [
        source(f"volumes/docfast/{name}", details={"node": "k3s-w1"}, vault="cluster") for name in ("media", "x")
    ]
    backup = make_backup([*reference_sources(), *volumes])
    plan = resolve_restore(backup, MANIFESTS, namespaces=(("docfast", "second"),))
    assert [(str(volume.claim), volume.source) for volume in plan.steps_of(LoadVolume)] == [
        ("second/media", "volumes/docfast/media"),
        ("second/x", "volumes/docfast/x"),
    ]
    only = tuple(name for name in backup.sources if name not in {"volumes/docfast/x", "database/billing"})
    plan = resolve_restore(backup, only=only)
    assert [str(volume.claim) for volume in plan.steps_of(LoadVolume)] == ["docfast/media"]
    assert "volumes/docfast/x is skipped: its volume will be empty" in plan.warnings
    assert "volumes/docfast/media" in {planned.source for planned in plan.sources}


def test_external_database_is_restored_to_the_target_dsn() -> None:
    plan = reference_plan(target={**REFERENCE, "databases": [{"name": "billing", "dsn": {"env": "X"}}]})
    assert [load.database for load in planned_loads(plan, None)] == ["billing"]
    (roles,) = (step for step in plan.steps_of(CreateRoles) if not step.cluster)
    assert (roles.source, roles.all_roles) == ("globals/billing", True)


def test_postgres_database_is_restored_if_it_has_tables() -> None:
    used = [entry for entry in reference_sources() if entry.name != f"database/{MAIN}/postgres"]
    used.append(database(f"database/{MAIN}/postgres"))
    assert databases(resolve_restore(make_backup(used))) == ["docfast", "docfast_staging", "postgres"]


def test_default_mode_depends_on_the_backup_contents() -> None:
    everything = reference_sources()
    assert resolve_restore(make_backup(everything)).mode == ETCD
    assert resolve_restore(make_backup(everything), MANIFESTS).mode == MANIFESTS
    without = [entry for entry in everything if entry.kind != "datastore"]
    assert resolve_restore(make_backup(without)).mode == MANIFESTS
    with pytest.raises(NoSuchPoint, match="mode etcd needs a datastore") as refused:
        resolve_restore(make_backup(without), ETCD)
    assert "--mode manifests" in refused.value.hint
    with pytest.raises(NoSuchPoint, match="a cluster needs a datastore or manifests"):
        resolve_restore(make_backup([entry for entry in without if entry.kind != "manifests"]))


def test_etcd_mode_needs_the_matching_token() -> None:
    """The token is in the server files, and may differ between recovery points."""
    without = [entry for entry in reference_sources() if entry.kind != "server-files"]
    with pytest.raises(NoSuchPoint, match="no k3s server's files"):
        resolve_restore(make_backup(without), ETCD)
    assert resolve_restore(make_backup(without), MANIFESTS).steps_of(WriteNodeFiles)[0].source == ""
    mixed = make_backup(reference_sources(), points={"server-files": "20260228T030000Z-abc123"})
    assert any("its token from 20260228T030000Z-abc123" in warning for warning in resolve_restore(mixed).warnings)
    assert not any(
        "its token from" in warning for warning in resolve_restore(make_backup(reference_sources())).warnings
    )


def test_sqlite_datastore_allows_only_one_server() -> None:
    backup = make_backup(reference_sources(datastore="sqlite"))
    three = {"servers": ["k3s-mgr", "s2", "s3"]}
    assert resolve_restore(backup).mode == ETCD
    with pytest.raises(PreflightFailed, match="SQLite"):
        resolve_restore(backup, ETCD, target=three)
    assert len(machine_names(resolve_restore(backup, MANIFESTS, target=three), "server")) == 3


def test_extra_server_copies_the_files_of_another_server() -> None:
    plan = resolve_restore(make_backup(reference_sources()), target={"servers": ["k3s-mgr", "s2"], "agents": []})
    assert plan.machines[1].old_node == ""
    assert [step.source for step in plan.steps_of(WriteNodeFiles)] == ["server-files/k3s-mgr"] * 2
    assert any(warning.startswith("s2: the old cluster had fewer k3s servers") for warning in plan.warnings)


def test_servers_need_an_address_or_a_provider() -> None:
    backup = make_backup(reference_sources())
    hosts = {"provider": None, "servers": [{"name": "s1", "address": "198.51.100.7"}]}
    plan = resolve_restore(backup, target=hosts)
    assert (plan.steps_of(CreateMachine)[0].exists, plan.machines[0].old_node) == (True, "k3s-mgr")
    with pytest.raises(ConfigurationError, match="provider"):
        resolve_restore(backup, target={"provider": None, "servers": ["s1"]})
    with pytest.raises(ConfigurationError, match="servers"):
        resolve_restore(backup, target={"provider": "ssh"})
    with pytest.raises(ConfigurationError, match="listed twice"):
        resolve_restore(backup, target={"servers": ["k3s-mgr"], "agents": ["k3s-mgr"]})


def test_machines_default_to_the_backed_up_nodes() -> None:
    for backup in (make_backup(reference_sources()), make_backup(reference_sources(), topology=False)):
        plan = resolve_restore(backup, target={})
        assert machine_names(plan, "server") == ["k3s-mgr"]
        assert machine_names(plan, "agent") == ["k3s-w1", "k3s-w2"]


def test_partial_restore_needs_no_machines() -> None:
    backup = make_backup(reference_sources())
    plan = resolve_restore(backup, only=(f"database/{MAIN}/docfast",))
    assert (plan.mode, plan.machines, "apply" in actions(plan)) == (PARTIAL, (), False)
    assert databases(plan) == ["docfast"]
    plan = resolve_restore(backup, only=("manifests",), objects=("docfast/Deployment/web",))
    assert (plan.mode, plan.steps[2].describe()) == (PARTIAL, "apply docfast/Deployment/web")
    with pytest.raises(UsageError, match="--output"):
        resolve_restore(backup, only=("server-files/k3s-mgr",))
    with pytest.raises(UsageError, match="restores a full cluster"):
        resolve_restore(backup, ETCD, only=(f"database/{MAIN}/docfast",))
    with pytest.raises(UsageError, match="roles cannot be restored"):
        resolve_restore(backup, only=(f"globals/{MAIN}",))


def test_conflicting_options_are_refused() -> None:
    backup = make_backup(reference_sources())
    with pytest.raises(UsageError, match="--only excludes"):
        resolve_restore(backup, MANIFESTS, only=("datastore",))
    with pytest.raises(UsageError, match="cannot be combined"):
        resolve_restore(backup, only=("datastore", "manifests"), objects=("docfast/Deployment/web",))
    with pytest.raises(UsageError, match="--namespace"):
        resolve_restore(backup, ETCD, namespaces=(("postgres", "data"),))
    with pytest.raises(PreflightFailed, match="no database for database/billing"):
        resolve_restore(backup, only=("datastore", "database/billing"))


def test_namespace_mapping_applies_to_cnpg_clusters() -> None:
    plan = reference_plan(MANIFESTS, namespaces=(("postgres", "data"),))
    cluster = Ref("data", "main-db")
    assert plan.pending.clusters == [cluster]
    assert planned_loads(plan, cluster)[0].source == f"database/{MAIN}/docfast"
    assert [(step.cluster, step.source) for step in plan.steps_of(CreateRoles)] == [(cluster, f"globals/{MAIN}")]


@given(st.lists(st.sampled_from("abcdef"), unique=True), st.lists(st.sampled_from("abcdef"), unique=True))
def test_no_node_is_taken_over_twice(names: list[str], old: list[str]) -> None:
    found = dict(assign_old_nodes(names, old))
    assert list(found) == names
    assigned = [node for node in found.values() if node]
    assert len(set(assigned)) == len(assigned)
    assert len(assigned) == min(len(names), len(old))
    assert all(found[name] == name for name in set(names) & set(old))


@given(
    st.sets(st.sampled_from([entry.name for entry in reference_sources()]), min_size=1),
    st.sampled_from(["", ETCD, MANIFESTS]),
    st.booleans(),
)
def test_any_backup_yields_a_valid_plan_or_a_drkit_error(names: set[str], mode: str, only: bool) -> None:
    backup = make_backup([entry for entry in reference_sources() if entry.name in names])
    try:
        plan = resolve_restore(backup, mode, only=tuple(sorted(names)) if only else ())
    except DrkitError:
        return
    used = {step.source for step in plan.steps if step.source}
    assert used <= {planned.source for planned in plan.sources} <= names


EXPIRES = datetime(2026, 3, 2, 12, tzinfo=UTC)


def test_rehearsal_receives_no_traffic() -> None:
    plan = reference_plan("", expires=EXPIRES)
    assert (plan.mode, plan.request.expires, plan.losses) == (ETCD, EXPIRES, ())
    assert not {"balancer", "dns", "public-names"} & set(actions(plan))
    assert plan.pending.clusters == [Ref.parse(MAIN)]


def test_rehearsal_takes_over_no_server_names() -> None:
    with pytest.raises(UsageError, match="--replace"):
        resolve_restore(make_backup(reference_sources()), expires=EXPIRES, replace_servers=True)


@pytest.mark.parametrize(
    "selection",
    [
        {"only": ("manifests",), "objects": ("docfast/Secret/a",)},
        {"only": ("manifests",), "objects": ("docfast",), "namespaces": (("docfast", "copy"),)},
        {"only": (f"database/{MAIN}/docfast",)},
    ],
)
def test_rehearsal_in_a_running_cluster_is_refused(selection: dict[str, Any]) -> None:
    target = {"provider": "ssh", "servers": [{"name": "k3s-mgr", "address": "192.0.2.10"}]}
    with pytest.raises(UsageError, match="on other machines") as refused:
        resolve_restore(make_backup(reference_sources()), target=target, expires=EXPIRES, **selection)
    assert "drkit restore --namespace OLD=NEW" in refused.value.hint


def test_rehearsal_in_the_live_cluster_is_refused_before_a_vault_is_opened() -> None:
    vault = {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}
    live = Config.model_validate({"cluster": {"kubeconfig": "kubeconfig"}, "vaults": {"cluster": vault}})
    with pytest.raises(UsageError, match="here is the live cluster"):
        check_request(live, RestoreRequest(target="here", expires=EXPIRES))


def test_omitted_postgres_database_is_explained() -> None:
    (note,) = [note for note in resolve_restore(make_backup(reference_sources())).notes if "DNS" not in note]
    assert note.startswith(f"database/{MAIN}/postgres is left out: it is empty")


@pytest.mark.parametrize("mode", ["etcd", "manifests"])
def test_move_creates_the_database_server_before_the_outage_and_loads_it_after(mode: str) -> None:
    plan = resolve_restore(make_backup(reference_sources()), mode, operation=Operation.MOVE)

    after_final_backup = {"final-backup"}
    for step in sort_steps(plan.steps):
        if after_final_backup.intersection(step.needs):
            after_final_backup.add(step.id)

    assert {step.id in after_final_backup for step in plan.steps_of(RecreateCluster)} == {False}
    assert {step.id in after_final_backup for step in plan.steps_of(CreateRoles)} == {True}
    assert {step.id in after_final_backup for step in plan.steps_of(LoadDatabase)} == {True}
