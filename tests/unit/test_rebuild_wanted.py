"""Resolving the backup, the target and the user's options into a restore specification."""

from __future__ import annotations

from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.config.model import Config
from drkit.errors import ConfigurationError, DrkitError, NoSuchPoint, PreflightFailed, UsageError
from drkit.restore import rebuild_plan
from drkit.restore.engine.plan import Plan
from drkit.restore.rebuild_choices import Choices, Sealed, take_over
from drkit.restore.rebuild_wanted import derive
from drkit.restore.wanted import ETCD, MANIFESTS, PARTS
from tests.unit.builders import source

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.points.descriptor import SourceEntry
    from drkit.restore.rebuild_wanted import Derived

CONTROL_PLANE = {"node-role.kubernetes.io/control-plane": "true"}
MAIN = "postgres/main-db"
NODES = ("k3s-mgr", "k3s-w1", "k3s-w2")


def database(name: str, *, tables: int = 1) -> SourceEntry:
    """Return the source entry of a CloudNativePG database."""
    fingerprint = {"tables": {f"public.t{number}": {"rows": 1} for number in range(tables)}}
    return source(name, details={"instance": {"pod": "main-db-1", "role": "primary"}, "proof": fingerprint})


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
        source("database/billing", details={"proof": {}}),
        source("globals/billing"),
    ]


def sealed(
    sources: list[SourceEntry], *, topology: bool = True, points: Mapping[str, str] = MappingProxyType({})
) -> Sealed:
    """Return a backup of these sources, all from one recovery point unless ``points`` overrides it."""
    nodes = [{"name": name, "labels": CONTROL_PLANE if name == "k3s-mgr" else {}} for name in NODES]
    volumes = ({"namespace": "docfast", "claim": "uploads", "used_by": ["Deployment docfast/web"]},)
    return Sealed(
        {entry.name: entry for entry in sources},
        {entry.name: points.get(entry.kind, "20260301T030000Z-abc123") for entry in sources},
        {"nodes": nodes} if topology else {},
        volumes,
    )


def config(**target: Any) -> Config:
    """Return a configuration with the target ``new-cluster``."""
    return Config.model_validate(
        {
            "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "NOT_ASKED_FOR"}}},
            "health": [{"url": "https://docfast.dev/health"}],
            "clusters": {"new-cluster": {"provider": "hetzner", **target}},
        }
    )


REFERENCE = {"servers": ["k3s-mgr"], "agents": ["k3s-w1", "k3s-w2"], "load_balancer": "k3s-lb", "dns": ["docfast.dev"]}


def wish(
    there: Sealed,
    mode: str = "",
    only: tuple[str, ...] | None = None,
    target: dict[str, Any] | None = None,
    **more: Any,
) -> Derived:
    """Resolve a restore of the backup, selecting all sources unless ``only`` is given."""
    picked = frozenset(there.sources if only is None else only)
    choices = Choices(mode, picked, only=only is not None, **more)
    return derive("new-cluster", config(**(REFERENCE if target is None else target)), there, choices)


def test_the_reference_cluster_is_wanted_as_it_was() -> None:
    resolved = wish(sealed(reference_sources()))
    spec = resolved.wanted
    assert spec.mode == ETCD
    assert [(machine.name, machine.node, machine.files and machine.files.source) for _, machine in spec.machines] == [
        (name, name, f"server-files/{name}") for name in NODES
    ]
    (cluster,) = spec.clusters
    assert (cluster.name, [db.name for db in cluster.databases]) == (MAIN, ["docfast", "docfast_staging"])
    assert spec.version == "v1.34.4+k3s1"
    assert (spec.balancer, spec.dns, spec.health, spec.patches) == (True, ("docfast.dev",), True, False)
    assert len(set(resolved.draws_on)) == len(resolved.draws_on)
    assert "topology" in resolved.draws_on
    Plan("new-cluster", rebuild_plan.steps(spec), ())


@pytest.mark.parametrize(("leads", "balancer"), [("load_balancers", True), ("floating_ips", True), ("volumes", False)])
def test_what_led_to_the_old_cluster_leads_to_the_new_one(leads: str, balancer: bool) -> None:
    backup = replace(sealed(reference_sources()), topology={"hetzner": {leads: [{"name": "entry", "id": 1}]}})
    assert wish(backup, target={"servers": ["k3s-mgr"]}).wanted.balancer is balancer


def test_what_is_left_out_is_said() -> None:
    found = wish(sealed(reference_sources()))
    assert "database/billing is skipped: target new-cluster has no database for it" in found.warnings
    assert found.wanted.empty_volumes == ("docfast/uploads",)
    assert any("docfast/uploads" in warning and "Deployment docfast/web" in warning for warning in found.warnings)


@pytest.mark.parametrize(("counted", "lacking"), [(1, ()), (3, ("2 of 3 CloudNativePG clusters",))])
def test_databases_that_no_source_has_are_missed(counted: int, lacking: tuple[str, ...]) -> None:
    kinds = {"a": {"group": "postgresql.cnpg.io", "plural": "clusters", "objects": counted}}
    backup = sealed(reference_sources())
    manifests = replace(backup.sources["manifests"], details={"kinds": kinds})
    resolved = wish(replace(backup, sources={**backup.sources, "manifests": manifests}))
    assert resolved.wanted.empty_volumes == ("docfast/uploads", *lacking)
    assert any("no backup of their databases" in warning for warning in resolved.warnings) is bool(lacking)


def test_volumes_with_a_source_are_filled() -> None:
    volumes = [source(f"volumes/docfast/{name}", details={"node": "k3s-w1"}, vault="cluster") for name in ("media", "x")]
    backup = sealed([*reference_sources(), *volumes])
    spec = wish(backup, MANIFESTS, namespaces=(("docfast", "second"),)).wanted
    assert [(volume.claim, volume.archive.source, volume.node) for volume in spec.volumes] == [
        ("second/media", "volumes/docfast/media", "k3s-w1"),
        ("second/x", "volumes/docfast/x", "k3s-w1"),
    ]
    only = tuple(name for name in backup.sources if name not in {"volumes/docfast/x", "database/billing"})
    resolved = wish(backup, only=only)
    assert [volume.claim for volume in resolved.wanted.volumes] == ["docfast/media"]
    assert "volumes/docfast/x is skipped: its volume will be empty" in resolved.warnings
    assert "volumes/docfast/media" in resolved.draws_on


def test_a_database_elsewhere_goes_where_the_target_says() -> None:
    target = {**REFERENCE, "databases": [{"name": "billing", "dsn": {"env": "X"}}]}
    spec = wish(sealed(reference_sources()), target=target).wanted
    assert [db.name for db in spec.databases] == ["billing"]
    assert spec.dsn_roles == ("globals/billing",)
    assert spec.all_roles


def test_a_servers_own_database_comes_back_where_it_was_used() -> None:
    used = [entry for entry in reference_sources() if entry.name != f"database/{MAIN}/postgres"]
    used.append(database(f"database/{MAIN}/postgres"))
    (cluster,) = wish(sealed(used)).wanted.clusters
    assert [db.name for db in cluster.databases] == ["docfast", "docfast_staging", "postgres"]


def test_the_mode_is_what_the_backup_can_do() -> None:
    everything = reference_sources()
    assert wish(sealed(everything)).wanted.mode == ETCD
    assert wish(sealed(everything), MANIFESTS).wanted.mode == MANIFESTS
    without = [entry for entry in everything if entry.kind != "datastore"]
    assert wish(sealed(without)).wanted.mode == MANIFESTS
    with pytest.raises(NoSuchPoint, match="mode etcd needs a datastore") as refused:
        wish(sealed(without), ETCD)
    assert "--mode manifests" in refused.value.hint
    with pytest.raises(NoSuchPoint, match="a cluster needs a datastore or manifests"):
        wish(sealed([entry for entry in without if entry.kind != "manifests"]))


def test_mode_etcd_needs_the_token_of_its_time() -> None:
    """The token is in the server files, and may differ between recovery points."""
    without = [entry for entry in reference_sources() if entry.kind != "server-files"]
    with pytest.raises(NoSuchPoint, match="no server's files"):
        wish(sealed(without), ETCD)
    assert wish(sealed(without), MANIFESTS).wanted.servers[0].files is None
    mixed = sealed(reference_sources(), points={"server-files": "20260228T030000Z-abc123"})
    assert any("its token from 20260228T030000Z-abc123" in warning for warning in wish(mixed).warnings)
    assert not any("its token from" in warning for warning in wish(sealed(reference_sources())).warnings)


def test_sqlite_has_one_server() -> None:
    backup = sealed(reference_sources(datastore="sqlite"))
    three = {"servers": ["k3s-mgr", "s2", "s3"]}
    assert wish(backup).wanted.mode == ETCD
    with pytest.raises(PreflightFailed, match="SQLite"):
        wish(backup, ETCD, target=three)
    assert len(wish(backup, MANIFESTS, target=three).wanted.servers) == 3


def test_a_server_more_is_set_up_like_the_others() -> None:
    found = wish(sealed(reference_sources()), target={"servers": ["k3s-mgr", "s2"], "agents": []})
    assert found.wanted.servers[1].node == ""
    assert found.wanted.servers[1].files == found.wanted.servers[0].files
    assert any(warning.startswith("s2: the old cluster had fewer servers") for warning in found.warnings)


def test_servers_that_exist_need_an_address_or_a_provider() -> None:
    backup = sealed(reference_sources())
    hosts = {"provider": None, "servers": [{"name": "s1", "address": "198.51.100.7"}]}
    spec = wish(backup, target=hosts).wanted
    assert (spec.provider, spec.servers[0].node) == ("ssh", "k3s-mgr")
    with pytest.raises(ConfigurationError, match="provider"):
        wish(backup, target={"provider": None, "servers": ["s1"]})
    with pytest.raises(ConfigurationError, match="servers"):
        wish(backup, target={"provider": "ssh"})
    with pytest.raises(ConfigurationError, match="listed twice"):
        wish(backup, target={"servers": ["k3s-mgr"], "agents": ["k3s-mgr"]})


def test_a_target_that_names_no_machines_gets_those_there_were() -> None:
    for backup in (sealed(reference_sources()), sealed(reference_sources(), topology=False)):
        spec = wish(backup, target={}).wanted
        assert [machine.name for machine in spec.servers] == ["k3s-mgr"]
        assert [machine.name for machine in spec.agents] == ["k3s-w1", "k3s-w2"]


def test_parts_want_no_machines() -> None:
    backup = sealed(reference_sources())
    spec = wish(backup, only=(f"database/{MAIN}/docfast",)).wanted
    assert (spec.mode, spec.machines, spec.manifests) == (PARTS, (), None)
    assert [db.name for db in spec.clusters[0].databases] == ["docfast"]
    spec = wish(backup, only=("manifests",), parts=("docfast/Deployment/web",)).wanted
    assert (spec.mode, spec.parts) == (PARTS, ("docfast/Deployment/web",))
    with pytest.raises(UsageError, match="--into"):
        wish(backup, only=("server-files/k3s-mgr",))
    with pytest.raises(UsageError, match="restores a full cluster"):
        wish(backup, ETCD, only=(f"database/{MAIN}/docfast",))
    with pytest.raises(UsageError, match="roles cannot be restored"):
        wish(backup, only=(f"globals/{MAIN}",))


def test_what_contradicts_itself_is_refused() -> None:
    backup = sealed(reference_sources())
    with pytest.raises(UsageError, match="--only excludes"):
        wish(backup, MANIFESTS, only=("datastore",))
    with pytest.raises(UsageError, match="cannot be combined"):
        wish(backup, only=("datastore", "manifests"), parts=("docfast/Deployment/web",))
    with pytest.raises(UsageError, match="--namespace"):
        wish(backup, ETCD, namespaces=(("postgres", "data"),))
    with pytest.raises(PreflightFailed, match="no database for database/billing"):
        wish(backup, only=("datastore", "database/billing"))


def test_a_renamed_namespace_renames_its_databases_cluster() -> None:
    spec = wish(sealed(reference_sources()), MANIFESTS, namespaces=(("postgres", "data"),)).wanted
    (cluster,) = spec.clusters
    assert cluster.name == "data/main-db"
    assert cluster.databases[0].archive.source == f"database/{MAIN}/docfast"
    assert cluster.roles is not None
    assert cluster.roles.source == f"globals/{MAIN}"


@given(st.lists(st.sampled_from("abcdef"), unique=True), st.lists(st.sampled_from("abcdef"), unique=True))
def test_no_node_is_taken_over_twice(names: list[str], old: list[str]) -> None:
    found = dict(take_over(names, old))
    assert list(found) == names
    taken = [node for node in found.values() if node]
    assert len(set(taken)) == len(taken)
    assert len(taken) == min(len(names), len(old))
    assert all(found[name] == name for name in set(names) & set(old))


@given(
    st.sets(st.sampled_from([entry.name for entry in reference_sources()]), min_size=1),
    st.sampled_from(["", ETCD, MANIFESTS]),
    st.booleans(),
)
def test_whatever_was_sealed_there_is_a_plan_or_a_clear_refusal(names: set[str], mode: str, only: bool) -> None:
    backup = sealed([entry for entry in reference_sources() if entry.name in names])
    try:
        resolved = wish(backup, mode, only=tuple(sorted(names)) if only else None)
    except DrkitError:
        return
    plan = Plan("new-cluster", rebuild_plan.steps(resolved.wanted), ())
    used = {step.details["source"] for step in plan.steps if step.details.get("source")}
    assert used <= set(resolved.draws_on) <= names


OVER = "2026-03-02T12:00:00Z"


def test_a_rehearsal_is_led_to_by_nothing() -> None:
    spec = wish(sealed(reference_sources()), expires=OVER).wanted
    assert spec.mode == MANIFESTS
    assert (spec.expires, spec.balancer, spec.dns, spec.health) == (OVER, False, (), False)
    assert [cluster.name for cluster in spec.clusters] == [MAIN]


def test_a_rehearsal_takes_nothing_over() -> None:
    backup = sealed(reference_sources())
    with pytest.raises(UsageError, match="mode etcd"):
        wish(backup, ETCD, expires=OVER)
    with pytest.raises(UsageError, match="--replace"):
        wish(backup, expires=OVER, replace=True)
    assert any("private network" in warning for warning in wish(backup, expires=OVER).warnings)
    own = wish(backup, expires=OVER, target={**REFERENCE, "network": "rehearsals"})
    assert not any("private network" in warning for warning in own.warnings)


def test_parts_are_rehearsed_under_other_names() -> None:
    """Restoring into the same namespace would replace live objects."""
    backup = sealed(reference_sources())
    target = {"provider": "ssh", "servers": [{"name": "k3s-mgr", "address": "192.0.2.10"}]}
    options: dict[str, Any] = {
        "only": ("manifests",),
        "parts": ("docfast/Secret/a",),
        "target": target,
        "expires": OVER,
    }
    with pytest.raises(UsageError, match="--namespace docfast=NEW"):
        wish(backup, **options)
    spec = wish(backup, **options, namespaces=(("docfast", "docfast-copy"),)).wanted
    assert (spec.mode, spec.expires) == (PARTS, OVER)
    database = f"database/{MAIN}/docfast"
    with pytest.raises(UsageError, match="--namespace postgres=NEW"):
        wish(backup, only=(database,), target=target, expires=OVER)
