"""The backup of the reference cluster, and plans for it that need no vault."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from drkit.config.model import Config
from drkit.restore.engine.mode import choose_mode
from drkit.restore.engine.planner import complete_draft
from drkit.restore.engine.request_checks import check_options
from drkit.restore.engine.way import RESTORE
from drkit.restore.move.steps import MOVE
from drkit.steps.base import RestorePlan
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.vault.points.applications import Application, DataItem, Protection
from drkit.vault.points.descriptor import SourceEntry
from tests.support.builders import NOON, descriptor, source
from tests.support.partial_topology import as_topology

CONTROL_PLANE = {"node-role.kubernetes.io/control-plane": "true"}
MAIN = "postgres/main-db"
NODES = ("k3s-mgr", "k3s-w1", "k3s-w2")
REFERENCE = {"servers": ["k3s-mgr"], "agents": ["k3s-w1", "k3s-w2"], "load_balancer": "k3s-lb", "dns": ["docfast.dev"]}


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


@dataclass(frozen=True)
class BackupContents:
    """The sources and their recovery points by name, and the topology."""

    sources: Mapping[str, SourceEntry]
    points: Mapping[str, str]
    topology: Mapping[str, Any]
    applications: tuple[Application, ...] = ()
    lost: tuple[SourceEntry, ...] = ()
    """The sources that the recovery point lists, but that no vault has."""


def with_uncovered_volume(namespace: str, claim: str) -> Application:
    item = DataItem(type="claim", name=claim, volume=f"{namespace}/{claim}", protection=Protection.NOT_COVERED)
    return Application(name=namespace, data=(item.replace(used_by=(f"Deployment {namespace}/web",)),))


def make_backup(
    sources: list[SourceEntry], *, topology: bool = True, points: Mapping[str, str] = MappingProxyType({})
) -> BackupContents:
    """Return a backup of these sources, all from one recovery point unless ``points`` overrides it."""
    nodes = [{"name": name, "labels": CONTROL_PLANE if name == "k3s-mgr" else {}} for name in NODES]
    return BackupContents(
        {entry.name: entry for entry in sources},
        {entry.name: points.get(entry.kind, "20260301T030000Z-abc123") for entry in sources},
        {"nodes": nodes} if topology else {},
        (with_uncovered_volume("docfast", "uploads"),),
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


def plan_restore(
    settings: Config, backup: BackupContents, request: RestoreRequest, selected: Collection[str] = ()
) -> RestorePlan:
    """Plan a restore of the selected sources, by default all."""
    check_options(request)
    selected = selected or backup.sources
    mode = choose_mode(settings, request, {backup.sources[name].kind for name in selected})

    draft = PlanDraft(
        config=settings, request=request, mode=mode, sources=backup.sources, points=backup.points, selected=selected
    )
    draft.unavailable = [entry.name for entry in backup.lost]
    if mode.is_rebuild:
        draft.topology = as_topology(backup.topology)
        draft.cluster_backup = descriptor(NOON, list(backup.lost)).replace(applications=backup.applications)

    plan = complete_draft(draft, MOVE if request.operation is Operation.MOVE else RESTORE)
    return plan.replace(sources=tuple(PlannedSource(name, "", 0, 0) for name in dict.fromkeys(draft.used_sources)))


def resolve_restore(
    backup: BackupContents,
    mode: str = "",
    only: tuple[str, ...] = (),
    target: dict[str, Any] | None = None,
    objects: tuple[str, ...] = (),
    **extra: Any,
) -> RestorePlan:
    """Plan a restore to the reference target, selecting all sources unless ``only`` is given."""
    selectors = (*only, *(f"manifests/{name}" for name in objects))
    request = RestoreRequest(target="new-cluster", mode=RestoreMode(mode) if mode else None, only=selectors, **extra)
    return plan_restore(config(**(REFERENCE if target is None else target)), backup, request, only)


def reference_plan(mode: str = "etcd", **options: Any) -> RestorePlan:
    """Return the plan for one server, two agents, and one CloudNativePG cluster with two databases."""
    return resolve_restore(make_backup(reference_sources()), mode, **options)


def machine_plan(settings: Config, target: str, *nodes: str, **options: Any) -> RestorePlan:
    """Return a rebuild of these old nodes that reads no archive. The first one is the server."""
    topology = {"nodes": [{"name": name, "labels": CONTROL_PLANE if name == nodes[0] else {}} for name in nodes]}
    backup = replace(make_backup(reference_sources()[1:2]), topology=topology)
    plan = plan_restore(settings, backup, RestoreRequest(target=target, **options))
    return plan.replace(sources=(), steps=tuple(step for step in plan.steps if not step.source))


def actions(plan: RestorePlan) -> list[str]:
    return [step.action for step in plan.steps]
