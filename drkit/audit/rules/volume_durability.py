"""Rules for volumes that are not replicated or not backed up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.audit.audit_snapshot import BACKUPS
from drkit.audit.rules.rule import (
    HIGH,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    WorkloadObject,
    active_workloads,
    runbook_path,
)
from drkit.cluster.cnpg import CLUSTER_LABEL
from drkit.cluster.commands.presets import preset_for_image, repository
from drkit.cluster.kube import fields
from drkit.cluster.volume_claims import pod_claims
from drkit.common.config.sections import source_matches

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import Object


_RUNBOOK: Final = runbook_path("volumes")
_SQLITE_FILES: Final = {
    "vaultwarden/server": "/data/db.sqlite3",
    "louislam/uptime-kuma": "/app/data/kuma.db",
    "home-assistant": "/config/home-assistant_v2.db",
    "grafana/grafana": "/var/lib/grafana/grafana.db",
}
"""The database file of images that use SQLite by default."""
_OTHER_DATABASE: Final = frozenset({"DATABASE_URL", "GF_DATABASE_TYPE", "GF_DATABASE_URL", "UPTIME_KUMA_DB_TYPE"})


def _is_local(volume: Object | None) -> bool:
    return volume is not None and bool(
        fields.mapping(volume, "spec", "local") or fields.mapping(volume, "spec", "hostPath")
    )


def _check_unreplicated(context: RuleInput) -> Iterator[Finding]:
    volumes = {fields.name(volume): volume for volume in context.snapshot.objects("persistentvolumes")}
    replicated = {
        (database.namespace, database.name) for database in context.settings.databases if database.instances > 1
    }
    for claim in context.snapshot.objects("persistentvolumeclaims"):
        owner = fields.namespace(claim), fields.labels(claim).get(CLUSTER_LABEL, "")
        if _is_local(volumes.get(fields.text(claim, "spec", "volumeName"))) and owner not in replicated:
            yield Finding(
                f"PersistentVolumeClaim {fields.namespace(claim)}/{fields.name(claim)}",
                "the data exists only on the disk of one node",
                Fix(
                    "replicate it in the application, or move it to a provider volume (hcloud-volumes) and back that up"
                ),
                data="everything since the last backup; the volume is also unavailable while the node is down",
            )


def _check_not_backed_up(context: RuleInput) -> Iterator[Finding]:
    for claim in context.snapshot.backups.volumes if context.snapshot.backups else ():
        yield Finding(
            f"PersistentVolumeClaim {claim}",
            "not backed up: the data is gone if the volume is lost or its files are deleted",
            Fix(
                "add the volume to the backup, or store the data in a database that is backed up",
                {"volumes": [{"claim": claim}]},
                "drkit",
            ),
            data="the entire volume",
        )


def _suggest_dump(container: Object) -> dict[str, str]:
    image = fields.text(container, "image")
    if preset := preset_for_image(image):
        return {"preset": preset}
    if not any(fields.text(variable, "name") in _OTHER_DATABASE for variable in fields.items(container, "env")):
        for name, path in _SQLITE_FILES.items():
            if f"/{repository(image)}".endswith(f"/{name}"):
                return {"preset": "sqlite", "path": path}
    return {}


def _mounted_claims(workload: WorkloadObject, container: Object) -> list[str]:
    claims = pod_claims({"spec": workload.spec})
    for template in fields.items(workload.obj, "spec", "volumeClaimTemplates"):
        claims[fields.name(template)] = f"{fields.name(template)}-{workload.name}-0"
    names = (fields.text(mount, "name") for mount in fields.items(container, "volumeMounts"))
    return [claims[name] for name in names if name in claims]


def _check_not_dumped(context: RuleInput) -> Iterator[Finding]:
    sources = {source.source for source in context.snapshot.backups.sources} if context.snapshot.backups else set()
    for workload in active_workloads(context):
        name = f"{workload.namespace}/{workload.name}"
        if any(source_matches(source, f"command/{name}") for source in sources):
            continue
        for container in fields.items(workload.spec, "containers"):
            entry = _suggest_dump(container)
            if entry and (claims := _mounted_claims(workload, container)):
                has_files = any(f"volumes/{workload.namespace}/{claim}" in sources for claim in claims)
                state = "backed up as files only, which may be inconsistent" if has_files else "not backed up"
                yield Finding(
                    str(workload),
                    f"its {entry['preset']} database is {state}",
                    Fix("back it up with a dump", {"command_sources": [{"workload": name, **entry}]}, "drkit"),
                    data="the entire database",
                )
                break


RULES: Final = (
    AuditRule("volume-not-replicated", HIGH, "Data exists on only one node", _RUNBOOK, _check_unreplicated),
    AuditRule("volume-in-no-backup", HIGH, "A volume is not backed up", _RUNBOOK, _check_not_backed_up, (BACKUPS,)),
    AuditRule("database-without-dump", HIGH, "A database has no dump", _RUNBOOK, _check_not_dumped, (BACKUPS,)),
)
