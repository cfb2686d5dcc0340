"""Resolving the backup, the target and the user's options into a restore specification."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.config.model import Config
from drkit.common.errors import ConfigurationError, DrkitError, NoSuchPoint, PreflightFailed, UsageError
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import ETCD, MANIFESTS, PARTIAL, BackupContents, assign_old_nodes
from drkit.restore.plan.resolve_spec import ResolvedRebuild, resolve_rebuild
from drkit.restore.request import RestoreRequest
from drkit.steps.step_graph import RestorePlan
from drkit.vault.points.descriptor import SourceEntry
from tests.support.builders import source

CONTROL_PLANE = {"node-role.kubernetes.io/control-plane": "true"}
MAIN = "postgres/main-db"
NODES = ("k3s-mgr", "k3s-w1", "k3s-w2")


def database(name: str, *, tables: int = 1) -> SourceEntry:
    """Return the source entry of a CloudNativePG database."""
    fingerprint = {"tables": {f"public.t{number}": {"rows": 1} for number in range(tables)}}
    return source(name, details={"instance": {"pod": "main-db-1", "role": "primary"}, "fingerprint": fingerprint})


def reference_sources(**datastore: Any) -> list[SourceEntry]:
    """Return the sources of a reference cluster backup, including one external database."""
    details = {"datastore": "embedded-etcd", "server": "k3s-mgr", "k3s": "v1.34.4+k3s1", **datastore}
    return [
        source("datastore", details=details, vault="cluster"),
        source("manifests", details={"versions": {"kubernetes": "v1.34.4+k3s1"}}, vault="cluster"),
        source("topology", vault="cluster"),
        *(source(f"server-files/{node}", details={"node": node}, vault="cluster") for node in NODES),
        database(f"database/{MAIN}/docfast"),
        database(f"database/{MAIN}/docfast_staging"),
        database(f"database/{MAIN}/postgres", tables=0),
        source(f"globals/{MAIN}"),
        source("database/billing", details={"fingerprint": {}}),
        source("globals/billing"),
    ]


def make_backup(
    sources: list[SourceEntry], *, topology: bool = True, points: Mapping[str, str] = MappingProxyType({})
) -> BackupContents:
    """Return a backup of these sources, all from one recovery point unless ``points`` overrides it."""
    nodes = [{"name": name, "labels": CONTROL_PLANE if name == "k3s-mgr" else {}} for name in NODES]
    volumes = ({"namespace": "docfast", "claim": "uploads", "used_by": ["Deployment docfast/web"]},)
    return BackupContents(
        {entry.name: entry for entry in sources},
        {entry.name: points.get(entry.kind, "20260301T030000Z-abc123") for entry in sources},
        {"nodes": nodes} if topology else {},
        volumes,
    )


def config(**target: Any) -> Config:
    """Return a configuration with the target ``new-cluster``."""
    return Config.model_validate(
        {
            "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}},
            "health": [{"url": "https://docfast.dev/health"}],
            "targets": {"new-cluster": {"provider": "hetzner", **target}},
        }
    )


REFERENCE = {"servers": ["k3s-mgr"], "agents": ["k3s-w1", "k3s-w2"], "load_balancer": "k3s-lb", "dns": ["docfast.dev"]}


def resolve_restore(
    backup: BackupContents,
    mode: str = "",
    only: tuple[str, ...] | None = None,
    target: dict[str, Any] | None = None,
    objects: tuple[str, ...] = (),
    **extra: Any,
) -> ResolvedRebuild:
    """Resolve a restore of the backup, selecting all sources unless ``only`` is given."""
    picked = frozenset(backup.sources if only is None else only)
    request = RestoreRequest(mode=mode, only=(*(only or ()), *(f"manifests/{name}" for name in objects)), **extra)
    return resolve_rebuild("new-cluster", config(**(REFERENCE if target is None else target)), backup, request, picked)


def test_reference_cluster_is_restored_unchanged() -> None:
    resolved = resolve_restore(make_backup(reference_sources()))
    spec = resolved.spec
    assert spec.mode == ETCD
    assert [(machine.name, machine.node, machine.files and machine.files.source) for _, machine in spec.machines] == [
        (name, name, f"server-files/{name}") for name in NODES
    ]
    (cluster,) = spec.clusters
    assert (cluster.name, [db.name for db in cluster.databases]) == (MAIN, ["docfast", "docfast_staging"])
    assert spec.version == "v1.34.4+k3s1"
    assert (spec.balancer, spec.dns, spec.health, spec.patches) == (True, ("docfast.dev",), True, False)
    assert len(set(resolved.sources)) == len(resolved.sources)
    assert "topology" in resolved.sources
    RestorePlan("new-cluster", cluster_plan.build_cluster_steps(spec), ())


@pytest.mark.parametrize(
    ("collection", "balancer"), [("load_balancers", True), ("floating_ips", True), ("volumes", False)]
)
def test_load_balancers_and_floating_ips_are_taken_over_by_default(collection: str, balancer: bool) -> None:
    backup = replace(make_backup(reference_sources()), topology={"hetzner": {collection: [{"name": "entry", "id": 1}]}})
    assert resolve_restore(backup, target={"servers": ["k3s-mgr"]}).spec.balancer is balancer


def test_omitted_databases_and_volumes_cause_warnings() -> None:
    resolved = resolve_restore(make_backup(reference_sources()))
    assert "database/billing is skipped: target new-cluster has no database for it" in resolved.warnings
    assert resolved.skipped == ("database/billing",)
    assert resolved.spec.empty_volumes == ("docfast/uploads",)
    assert any("docfast/uploads" in warning and "Deployment docfast/web" in warning for warning in resolved.warnings)


@pytest.mark.parametrize(("counted", "without_backup"), [(1, ()), (3, ("2 of 3 CloudNativePG clusters",))])
def test_cnpg_clusters_without_database_backup_cause_a_warning(counted: int, without_backup: tuple[str, ...]) -> None:
    kinds = {"a": {"group": "postgresql.cnpg.io", "plural": "clusters", "objects": counted}}
    backup = make_backup(reference_sources())
    manifests = backup.sources["manifests"].replace(details={"kinds": kinds})
    resolved = resolve_restore(replace(backup, sources={**backup.sources, "manifests": manifests}))
    assert resolved.spec.empty_volumes == ("docfast/uploads", *without_backup)
    assert any("no backup of their databases" in warning for warning in resolved.warnings) is bool(without_backup)


def test_backed_up_volumes_are_restored_into_renamed_claims() -> None:
    volumes = [
        source(f"volumes/docfast/{name}", details={"node": "k3s-w1"}, vault="cluster") for name in ("media", "x")
    ]
    backup = make_backup([*reference_sources(), *volumes])
    spec = resolve_restore(backup, MANIFESTS, namespaces=(("docfast", "second"),)).spec
    assert [(volume.claim, volume.archive.source, volume.node) for volume in spec.volumes] == [
        ("second/media", "volumes/docfast/media", "k3s-w1"),
        ("second/x", "volumes/docfast/x", "k3s-w1"),
    ]
    only = tuple(name for name in backup.sources if name not in {"volumes/docfast/x", "database/billing"})
    resolved = resolve_restore(backup, only=only)
    assert [volume.claim for volume in resolved.spec.volumes] == ["docfast/media"]
    assert "volumes/docfast/x is skipped: its volume will be empty" in resolved.warnings
    assert "volumes/docfast/media" in resolved.sources


def test_external_database_is_restored_to_the_target_dsn() -> None:
    target = {**REFERENCE, "databases": [{"name": "billing", "dsn": {"env": "X"}}]}
    spec = resolve_restore(make_backup(reference_sources()), target=target).spec
    assert [db.name for db in spec.databases] == ["billing"]
    assert spec.dsn_roles == ("globals/billing",)
    assert spec.all_roles


def test_postgres_database_is_restored_if_it_has_tables() -> None:
    used = [entry for entry in reference_sources() if entry.name != f"database/{MAIN}/postgres"]
    used.append(database(f"database/{MAIN}/postgres"))
    (cluster,) = resolve_restore(make_backup(used)).spec.clusters
    assert [db.name for db in cluster.databases] == ["docfast", "docfast_staging", "postgres"]


def test_default_mode_depends_on_the_backup_contents() -> None:
    everything = reference_sources()
    assert resolve_restore(make_backup(everything)).spec.mode == ETCD
    assert resolve_restore(make_backup(everything), MANIFESTS).spec.mode == MANIFESTS
    without = [entry for entry in everything if entry.kind != "datastore"]
    assert resolve_restore(make_backup(without)).spec.mode == MANIFESTS
    with pytest.raises(NoSuchPoint, match="mode etcd needs a datastore") as refused:
        resolve_restore(make_backup(without), ETCD)
    assert "--mode manifests" in refused.value.hint
    with pytest.raises(NoSuchPoint, match="a cluster needs a datastore or manifests"):
        resolve_restore(make_backup([entry for entry in without if entry.kind != "manifests"]))


def test_etcd_mode_needs_the_matching_token() -> None:
    """The token is in the server files, and may differ between recovery points."""
    without = [entry for entry in reference_sources() if entry.kind != "server-files"]
    with pytest.raises(NoSuchPoint, match="no server's files"):
        resolve_restore(make_backup(without), ETCD)
    assert resolve_restore(make_backup(without), MANIFESTS).spec.servers[0].files is None
    mixed = make_backup(reference_sources(), points={"server-files": "20260228T030000Z-abc123"})
    assert any("its token from 20260228T030000Z-abc123" in warning for warning in resolve_restore(mixed).warnings)
    assert not any(
        "its token from" in warning for warning in resolve_restore(make_backup(reference_sources())).warnings
    )


def test_sqlite_datastore_allows_only_one_server() -> None:
    backup = make_backup(reference_sources(datastore="sqlite"))
    three = {"servers": ["k3s-mgr", "s2", "s3"]}
    assert resolve_restore(backup).spec.mode == ETCD
    with pytest.raises(PreflightFailed, match="SQLite"):
        resolve_restore(backup, ETCD, target=three)
    assert len(resolve_restore(backup, MANIFESTS, target=three).spec.servers) == 3


def test_extra_server_copies_the_files_of_another_server() -> None:
    resolved = resolve_restore(make_backup(reference_sources()), target={"servers": ["k3s-mgr", "s2"], "agents": []})
    assert resolved.spec.servers[1].node == ""
    assert resolved.spec.servers[1].files == resolved.spec.servers[0].files
    assert any(warning.startswith("s2: the old cluster had fewer servers") for warning in resolved.warnings)


def test_servers_need_an_address_or_a_provider() -> None:
    backup = make_backup(reference_sources())
    hosts = {"provider": None, "servers": [{"name": "s1", "address": "198.51.100.7"}]}
    spec = resolve_restore(backup, target=hosts).spec
    assert (spec.provider, spec.servers[0].node) == ("ssh", "k3s-mgr")
    with pytest.raises(ConfigurationError, match="provider"):
        resolve_restore(backup, target={"provider": None, "servers": ["s1"]})
    with pytest.raises(ConfigurationError, match="servers"):
        resolve_restore(backup, target={"provider": "ssh"})
    with pytest.raises(ConfigurationError, match="listed twice"):
        resolve_restore(backup, target={"servers": ["k3s-mgr"], "agents": ["k3s-mgr"]})


def test_machines_default_to_the_backed_up_nodes() -> None:
    for backup in (make_backup(reference_sources()), make_backup(reference_sources(), topology=False)):
        spec = resolve_restore(backup, target={}).spec
        assert [machine.name for machine in spec.servers] == ["k3s-mgr"]
        assert [machine.name for machine in spec.agents] == ["k3s-w1", "k3s-w2"]


def test_partial_restore_needs_no_machines() -> None:
    backup = make_backup(reference_sources())
    spec = resolve_restore(backup, only=(f"database/{MAIN}/docfast",)).spec
    assert (spec.mode, spec.machines, spec.manifests) == (PARTIAL, (), None)
    assert [db.name for db in spec.clusters[0].databases] == ["docfast"]
    spec = resolve_restore(backup, only=("manifests",), objects=("docfast/Deployment/web",)).spec
    assert (spec.mode, spec.request.objects) == (PARTIAL, ("docfast/Deployment/web",))
    with pytest.raises(UsageError, match="--into"):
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
    spec = resolve_restore(make_backup(reference_sources()), MANIFESTS, namespaces=(("postgres", "data"),)).spec
    (cluster,) = spec.clusters
    assert cluster.name == "data/main-db"
    assert cluster.databases[0].archive.source == f"database/{MAIN}/docfast"
    assert cluster.roles is not None
    assert cluster.roles.source == f"globals/{MAIN}"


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
        resolved = resolve_restore(backup, mode, only=tuple(sorted(names)) if only else None)
    except DrkitError:
        return
    plan = RestorePlan("new-cluster", cluster_plan.build_cluster_steps(resolved.spec), ())
    used = {step.details.source for step in plan.steps if step.details.source}
    assert used <= set(resolved.sources) <= names


EXPIRES = "2026-03-02T12:00:00Z"


def test_rehearsal_receives_no_traffic() -> None:
    spec = resolve_restore(make_backup(reference_sources()), expires=EXPIRES).spec
    assert spec.mode == MANIFESTS
    assert (spec.request.expires, spec.balancer, spec.dns, spec.health) == (EXPIRES, False, (), False)
    assert [cluster.name for cluster in spec.clusters] == [MAIN]


def test_rehearsal_takes_over_neither_identity_nor_server_names() -> None:
    backup = make_backup(reference_sources())
    with pytest.raises(UsageError, match="mode etcd"):
        resolve_restore(backup, ETCD, expires=EXPIRES)
    with pytest.raises(UsageError, match="--replace"):
        resolve_restore(backup, expires=EXPIRES, replace=True)
    assert any("private network" in warning for warning in resolve_restore(backup, expires=EXPIRES).warnings)
    custom = resolve_restore(backup, expires=EXPIRES, target={**REFERENCE, "network": "rehearsals"})
    assert not any("private network" in warning for warning in custom.warnings)


def test_partial_rehearsal_requires_a_new_namespace() -> None:
    """Restoring into the same namespace would replace live objects."""
    backup = make_backup(reference_sources())
    target = {"provider": "ssh", "servers": [{"name": "k3s-mgr", "address": "192.0.2.10"}]}
    options: dict[str, Any] = {
        "only": ("manifests",),
        "objects": ("docfast/Secret/a",),
        "target": target,
        "expires": EXPIRES,
    }
    with pytest.raises(UsageError, match="--namespace docfast=NEW"):
        resolve_restore(backup, **options)
    spec = resolve_restore(backup, **options, namespaces=(("docfast", "docfast-copy"),)).spec
    assert (spec.mode, spec.request.expires) == (PARTIAL, EXPIRES)
    database = f"database/{MAIN}/docfast"
    with pytest.raises(UsageError, match="--namespace postgres=NEW"):
        resolve_restore(backup, only=(database,), target=target, expires=EXPIRES)


def test_omitted_postgres_database_is_explained() -> None:
    (note,) = resolve_restore(make_backup(reference_sources())).notes
    assert note.startswith(f"database/{MAIN}/postgres is left out: it is empty")


def test_no_step_promises_a_firewall_that_the_backup_does_not_record() -> None:
    resolved = resolve_restore(make_backup(reference_sources()))
    assert any("no firewall" in warning for warning in resolved.warnings)
    assert not any("firewall" in step.title for step in cluster_plan.build_cluster_steps(resolved.spec))
