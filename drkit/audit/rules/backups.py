"""Rules for data that could be lost: backups, escrow and volumes."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from drkit.audit.audit_snapshot import BACKUPS, BackupState
from drkit.audit.rules.rule import (
    CRITICAL,
    HIGH,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    WorkloadObject,
    active_workloads,
    runbook_path,
)
from drkit.cluster.cnpg import CLUSTER_LABEL
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.config.sections import source_matches
from drkit.sources.commands.presets import preset_for_image, repository
from drkit.sources.volumes.volume_claims import pod_claims

_BACKUP_RUNBOOK: Final = runbook_path("backups")
_WEEK: Final = timedelta(days=7)
_HOUR: Final = 3600


_VOLUME_RUNBOOK: Final = runbook_path("volumes")
_SQLITE_FILES: Final = {
    "vaultwarden/server": "/data/db.sqlite3",
    "louislam/uptime-kuma": "/app/data/kuma.db",
    "home-assistant": "/config/home-assistant_v2.db",
    "grafana/grafana": "/var/lib/grafana/grafana.db",
}
"""The database file of images that use SQLite by default."""
_OTHER_DATABASE: Final = frozenset({"DATABASE_URL", "GF_DATABASE_TYPE", "GF_DATABASE_URL", "UPTIME_KUMA_DB_TYPE"})


def _backups_if_known(context: RuleInput) -> Iterator[BackupState]:
    if context.snapshot.backups is not None:
        yield context.snapshot.backups


def _check_no_backup(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        if all(source.age is None for source in backups.sources):
            yield Finding(
                "backups",
                "no backup exists",
                Fix("run a backup, then set vaults.*.schedule", commands=("drkit backup",)),
                data="everything",
            )


def _check_age(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        for source in backups.sources:
            if source.age is not None and source.age > source.limit:
                yield Finding(
                    f"source {source.source}",
                    f"newest complete backup is {source.age / _HOUR:.0f} h old (limit {source.limit / _HOUR:.0f} h)",
                    Fix("find the cause, then run a backup", commands=("drkit status", "drkit backup")),
                    data=f"the last {source.age / _HOUR:.0f} hours",
                )


def _check_incomplete(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        missing = [source for source in backups.sources if source.age is None]
        if len(missing) < len(backups.sources):
            for source in missing:
                yield Finding(
                    f"source {source.source}",
                    "no complete backup exists",
                    Fix("run a backup and check its errors", commands=("drkit backup",)),
                    data="the entire source",
                )
        if not backups.complete and not missing:
            yield Finding(
                "backups",
                "the newest recovery point is incomplete",
                Fix("check what failed, then run a backup", commands=("drkit points show latest", "drkit backup")),
            )


def _check_verified(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        if all(source.age is None for source in backups.sources):
            continue  # nothing to verify
        if backups.verified is None or context.snapshot.taken - backups.verified > _WEEK:
            last = "never verified" if backups.verified is None else f"last verified on {backups.verified:%Y-%m-%d}"
            yield Finding(
                "backups",
                f"{last}: corruption in the vault would go unnoticed",
                Fix("verify the newest recovery point, and repeat this weekly", commands=("drkit verify latest",)),
                data="any archive that has become unreadable",
            )


def _check_restore_tested(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        databases = [
            source for source in backups.sources if source.source.startswith("database/") and source.age is not None
        ]
        for source in databases:
            if source.verified is None:
                yield Finding(
                    f"source {source.source}",
                    "never verified by a restore",
                    Fix("restore it into a scratch server, and repeat this nightly", commands=("drkit verify --deep",)),
                    data="the database, if its dump fails to load",
                )


def _check_escrow(context: RuleInput) -> Iterator[Finding]:
    for backups in _backups_if_known(context):
        if not backups.escrow:
            yield Finding(
                "keys",
                "no escrow recipient is configured: if this machine is lost, the backups cannot be decrypted",
                Fix(
                    "add escrow recipients, then export the bundle and store it elsewhere",
                    {"escrow": {"recipients": ["age1…"]}},
                    "drkit",
                ),
                data="every backup",
            )


def _check_single_provider(context: RuleInput) -> Iterator[Finding]:
    offsite = {"url": "ssh://<user>@<host>/./vault", "passphrase": {"env": "OFFSITE_PASSPHRASE"}}
    for backups in _backups_if_known(context):
        if context.snapshot.hetzner_resources("servers") and set(backups.places) == {"hetzner"}:
            yield Finding(
                "backups",
                "the cluster and all its backups are at Hetzner: a locked account blocks access to both",
                Fix(
                    "add a vault at another provider, or at home",
                    {"vaults": {"offsite": offsite}, "cluster": {"vaults": ["cluster", "offsite"]}},
                    "drkit",
                ),
                data="everything, if the account is lost",
            )


BACKUP_RULES: Final = (
    AuditRule("no-backup", CRITICAL, "There is no backup", _BACKUP_RUNBOOK, _check_no_backup, (BACKUPS,)),
    AuditRule("backup-old", HIGH, "A backup is too old", _BACKUP_RUNBOOK, _check_age, (BACKUPS,)),
    AuditRule("backup-incomplete", HIGH, "A backup is incomplete", _BACKUP_RUNBOOK, _check_incomplete, (BACKUPS,)),
    AuditRule("backup-unverified", MEDIUM, "Backups are not verified", _BACKUP_RUNBOOK, _check_verified, (BACKUPS,)),
    AuditRule(
        "backup-never-restored",
        MEDIUM,
        "A database was never restored from its backup",
        _BACKUP_RUNBOOK,
        _check_restore_tested,
        (BACKUPS,),
    ),
    AuditRule("no-escrow", HIGH, "No escrow recipient is configured", _BACKUP_RUNBOOK, _check_escrow, (BACKUPS,)),
    AuditRule(
        "one-provider", MEDIUM, "All copies are at one provider", _BACKUP_RUNBOOK, _check_single_provider, (BACKUPS,)
    ),
)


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
            "not backed up: the data is lost if the volume is lost or its files are deleted",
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


VOLUME_RULES: Final = (
    AuditRule("volume-not-replicated", HIGH, "Data exists on only one node", _VOLUME_RUNBOOK, _check_unreplicated),
    AuditRule(
        "volume-in-no-backup", HIGH, "A volume is not backed up", _VOLUME_RUNBOOK, _check_not_backed_up, (BACKUPS,)
    ),
    AuditRule("database-without-dump", HIGH, "A database has no dump", _VOLUME_RUNBOOK, _check_not_dumped, (BACKUPS,)),
)
