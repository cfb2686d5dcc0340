"""Rules for volumes that are not replicated or not backed up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.cluster.cnpg import CLUSTER_LABEL
from drkit.posture.rules.rule import HIGH, Finding, Fix, Rule, Seen, page
from drkit.posture.snapshot import BACKUPS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object

_RUNBOOK: Final = page("volumes")


def _local(volume: Object | None) -> bool:
    return volume is not None and bool(
        fields.mapping(volume, "spec", "local") or fields.mapping(volume, "spec", "hostPath")
    )


def _alone(seen: Seen) -> Iterator[Finding]:
    volumes = {fields.name(volume): volume for volume in seen.snapshot.of("persistentvolumes")}
    replicated = {(database.namespace, database.name) for database in seen.settings.databases if database.instances > 1}
    for claim in seen.snapshot.of("persistentvolumeclaims"):
        owner = fields.namespace(claim), fields.labels(claim).get(CLUSTER_LABEL, "")
        if _local(volumes.get(fields.text(claim, "spec", "volumeName"))) and owner not in replicated:
            yield Finding(
                f"PersistentVolumeClaim {fields.namespace(claim)}/{fields.name(claim)}",
                "the data exists only on the disk of one node",
                Fix("replicate it in the application, or move it to a provider volume (hcloud-volumes)"),
                data="everything since the last backup; the volume is also unavailable while the node is down",
            )


def _uncovered(seen: Seen) -> Iterator[Finding]:
    for claim in seen.snapshot.backups.volumes if seen.snapshot.backups else ():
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
    Rule("local-data-alone", HIGH, "Data exists on only one node", _RUNBOOK, _alone),
    Rule("volume-in-no-backup", HIGH, "A volume is not backed up", _RUNBOOK, _uncovered, (BACKUPS,)),
)
