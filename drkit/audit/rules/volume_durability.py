"""Rules for volumes that are not replicated or not backed up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.audit.audit_snapshot import BACKUPS
from drkit.audit.rules.rule import HIGH, AuditRule, Finding, Fix, RuleInput, runbook_path
from drkit.cluster.cnpg import CLUSTER_LABEL
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import Object


_RUNBOOK: Final = runbook_path("volumes")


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
                Fix("replicate it in the application, or move it to a provider volume (hcloud-volumes)"),
                data="everything since the last backup; the volume is also unavailable while the node is down",
            )


def _check_not_backed_up(context: RuleInput) -> Iterator[Finding]:
    for claim in context.snapshot.backups.volumes if context.snapshot.backups else ():
        yield Finding(
            f"PersistentVolumeClaim {claim}",
            "not backed up: a restore recreates the volume empty",
            Fix(
                "add the volume to the backup, or store the data in a database that is backed up",
                {"volumes": [{"claim": claim}]},
                "drkit",
            ),
            data="the entire volume",
        )


RULES: Final = (
    AuditRule("local-data-alone", HIGH, "Data exists on only one node", _RUNBOOK, _check_unreplicated),
    AuditRule("volume-in-no-backup", HIGH, "A volume is not backed up", _RUNBOOK, _check_not_backed_up, (BACKUPS,)),
)
