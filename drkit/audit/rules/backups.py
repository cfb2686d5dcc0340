"""Rules for data that could be lost: backups, escrow and volumes. Also compares past drills with predictions."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Final

from drkit.audit.audit_snapshot import BACKUPS, DRILLS
from drkit.audit.rules.rule import CRITICAL, HIGH, LOW, MEDIUM, AuditRule, Finding, Fix, RuleInput, runbook_path

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.audit.audit_snapshot import BackupState


_RUNBOOK: Final = runbook_path("backups")
_WEEK: Final = timedelta(days=7)
_HOUR: Final = 3600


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


def _check_predictions(context: RuleInput) -> Iterator[Finding]:
    for drill in context.snapshot.drills:
        deviation = abs(drill.measured - drill.predicted)
        margin = drill.predicted_error + drill.measured_error
        if deviation > margin:
            yield Finding(
                f"drill {drill.run}, {drill.probe}",
                f"predicted {drill.predicted:.1f} ± {drill.predicted_error:.1f} s, but measured {drill.measured:.1f} ± "
                f"{drill.measured_error:.1f} s",
                Fix(
                    f"check the outage breakdown of {drill.run}; a setting may not be in effect",
                    commands=("drkit drill report <record>",),
                ),
            )


RULES: Final = (
    AuditRule("no-backup", CRITICAL, "There is no backup", _RUNBOOK, _check_no_backup, (BACKUPS,)),
    AuditRule("backup-old", HIGH, "A backup is too old", _RUNBOOK, _check_age, (BACKUPS,)),
    AuditRule("backup-incomplete", HIGH, "A backup is incomplete", _RUNBOOK, _check_incomplete, (BACKUPS,)),
    AuditRule("backup-unverified", MEDIUM, "Backups are not verified", _RUNBOOK, _check_verified, (BACKUPS,)),
    AuditRule(
        "backup-never-restored",
        MEDIUM,
        "A database was never restored from its backup",
        _RUNBOOK,
        _check_restore_tested,
        (BACKUPS,),
    ),
    AuditRule("no-escrow", HIGH, "No escrow recipient is configured", _RUNBOOK, _check_escrow, (BACKUPS,)),
    AuditRule("one-provider", MEDIUM, "All copies are at one provider", _RUNBOOK, _check_single_provider, (BACKUPS,)),
    AuditRule(
        "prediction-off",
        LOW,
        "A drill result differs from its prediction",
        runbook_path("timing"),
        _check_predictions,
        (DRILLS,),
    ),
)
