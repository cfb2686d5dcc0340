"""``drkit accept``: the user gives up data that drkit would otherwise protect, or keep reporting.

Each loss has a name, so that accepting one never accepts another:

- ``rollback/VAULT``: the vault was restored from an older copy. Borg refuses it until then.
- ``replaced/VAULT``: the vault was deleted or recreated. drkit refuses its address until then.
- ``missing/POINT``, ``missing/VOLUME``, ``missing/wal``: archives were deleted or changed. Pruning stops until then.
- ``history/SERVER``: a server was replaced or went back in time. Restores ask which state to use until then.
- ``shrinkage/POINT``: a source lost half of its content. Retention keeps the last point with the data until then.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from drkit.accept.rollback import accept_rollback, is_rolled_back, list_sealed_points
from drkit.backup.linked_repositories import find_missing_linked
from drkit.backup.prepare_vaults import remove_vault_records
from drkit.backup.shrinkage import shrinkage_findings, unaccepted_losses
from drkit.common.clock import SystemClock
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Confirm, Reporter
from drkit.common.values import Value
from drkit.prune.survey_vaults import survey_vaults
from drkit.sources.kinds import continuous_archives
from drkit.vault.base import Vault
from drkit.vault.points import signing
from drkit.vault.points.accepted_losses import accept_shrinkage
from drkit.vault.points.missing_archives import MissingArchive, recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.site import Site

ROLLBACK = "rollback"
REPLACED = "replaced"
MISSING = "missing"
SHRINKAGE = "shrinkage"
HISTORY = "history"
_NAME = re.compile(rf"({ROLLBACK}|{SHRINKAGE}|{HISTORY})(/.+)?|({MISSING}|{REPLACED})/.+")
"""Missing archives may be an attack, so they cannot be accepted all at once."""


class LossReport(Value):
    """Losses, each with its name as the subject, and with what accepting it does as the hint."""

    accepted: bool
    losses: list[Finding]


@dataclass(frozen=True)
class _Loss:
    name: str
    message: str
    consequence: str
    accept: Callable[[], None]

    @property
    def finding(self) -> Finding:
        return Finding(code=self.name.partition("/")[0], subject=self.name, message=self.message, hint=self.consequence)


def list_losses(site: Site, names: Sequence[str], reporter: Reporter) -> LossReport:
    """Return the named losses, or without names all that this machine sees. Change nothing."""
    if names:
        losses = _find_named(site, names, reporter)
    else:  # a vault that was rolled back cannot be read for other losses
        losses = [*_rollbacks(site, "", reporter)] or [
            *_missing(site, reporter),
            *_shrinkage(site, "", reporter),
            *_histories(site, "", reporter),
        ]
    return LossReport(accepted=False, losses=[loss.finding for loss in losses])


def accept_losses(site: Site, names: Sequence[str], confirm: Confirm, reporter: Reporter) -> LossReport:
    """Accept the named losses, after the user has confirmed exactly these. Safe to repeat after an error.

    Raises:
        UsageError: a name is invalid.
        NoSuchPoint: a point does not exist, or has no missing archives.
    """
    losses = _find_named(site, names, reporter)
    if losses:
        confirm("; ".join(f"{loss.consequence}: {loss.message}" for loss in losses))
    for loss in losses:
        loss.accept()
    return LossReport(accepted=bool(losses), losses=[loss.finding for loss in losses])


def only_reads_vaults(names: Sequence[str]) -> bool:
    """Return whether the prune key may be used. A write with it would make deletions in a vault final."""
    return bool(names) and all(name.startswith(f"{MISSING}/") for name in names)


def is_needed_on_every_machine(names: Sequence[str]) -> bool:
    """Return whether the losses are replaced vaults, of which each machine has its own records.

    With the Helm chart, all other losses are accepted only inside the cluster.

    Raises:
        UsageError: the names are of both sorts.
    """
    replaced = [name for name in names if name.startswith(f"{REPLACED}/")]
    if replaced and len(replaced) < len(names):
        raise UsageError(f"{replaced[0]} cannot be combined with other losses", "accept it first, on its own")

    return bool(replaced)


def _find_named(site: Site, names: Sequence[str], reporter: Reporter) -> list[_Loss]:
    losses: list[_Loss] = []
    for name in names:
        if not _NAME.fullmatch(name):
            raise UsageError(
                f"{name}: expected shrinkage/POINT, missing/POINT, history/SERVER, replaced/VAULT or rollback/VAULT",
                "list the losses: drkit accept",
            )
        cause, _, subject = name.partition("/")
        if cause == ROLLBACK:
            losses += _rollbacks(site, subject, reporter)
        elif cause == REPLACED:
            losses.append(_replacement(site, site.vault(subject), reporter))
        elif cause == SHRINKAGE:
            losses += _shrinkage(site, subject, reporter)
        elif cause == HISTORY:
            losses += _histories(site, subject, reporter)
    if missing := {name for name in names if name.startswith(MISSING)}:
        losses += [loss for loss in _missing(site, reporter) if loss.name in missing]
        if unknown := sorted(name.partition("/")[2] for name in missing - {loss.name for loss in losses}):
            raise NoSuchPoint(
                f"no archives are missing from {', '.join(unknown)}", "list the missing ones: drkit prune --plan"
            )
    return list({loss.name: loss for loss in losses}.values())


def _rollbacks(site: Site, name: str, reporter: Reporter) -> Iterator[_Loss]:
    """Yield the rollback of a vault, which this machine need not have noticed, or else all that it has."""
    for vault in [site.vault(name)] if name else filter(is_rolled_back, site.vaults.values()):
        remaining, lost = list_sealed_points(site, vault)
        yield _Loss(
            f"{ROLLBACK}/{vault.name}",
            f"newest recovery point: {max(remaining, default='none')};"
            f" lost, as far as this machine knows: {', '.join(lost) or 'none'}",
            f"this gives up everything that vault {vault.name} no longer has",
            partial(accept_rollback, site, vault, lost, reporter),
        )


def _replacement(site: Site, vault: Vault, reporter: Reporter) -> _Loss:
    def forget_vault() -> None:
        with site.lock_vaults([vault.name], "drkit accept", reporter):
            remove_vault_records(vault.identity)

    return _Loss(
        f"{REPLACED}/{vault.name}",
        "the repository and the recovery points that were at this address are given up",
        f"this machine will no longer notice that vault {vault.name} was replaced or has lost recovery points",
        forget_vault,
    )


def _missing(site: Site, reporter: Reporter) -> Iterator[_Loss]:
    consequence = "this lets the next prune make a deletion final"
    survey = survey_vaults(site, reporter)
    missing = survey.missing
    for point in sorted({archive.point for archive in missing}):
        archives = [archive for archive in missing if archive.point == point]
        message = "; ".join(map(str, archives))
        yield _Loss(f"{MISSING}/{point}", message, consequence, partial(_accept_missing, site, archives, reporter))
    linked = [item for name in site.vaults for item in find_missing_linked(site, name, survey.catalog.points, reporter)]
    for source in sorted({source for source, _ in linked}):
        archives = [archive for name, archive in linked if name == source]
        message = "; ".join(f"vault {item.vault}: the archive {item.archive} {item.problem}" for item in archives)
        yield _Loss(f"{MISSING}/{source}", message, consequence, partial(_accept_missing, site, archives, reporter))
    for continuous in continuous_archives(site, reporter):
        if damage := continuous.damage(SystemClock().now()):
            message = "; ".join(dict.fromkeys(damage.values()))
            yield _Loss(f"{MISSING}/{continuous.name}", message, consequence, partial(continuous.accept, damage))


def _histories(site: Site, name: str, reporter: Reporter) -> Iterator[_Loss]:
    consequence = "this makes restores use the present server's data, and lets retention delete the earlier history"
    for continuous in continuous_archives(site, reporter):
        for change in continuous.changed_histories():
            if name in {"", change.name}:
                yield _Loss(f"{HISTORY}/{change.name}", change.message, consequence, change.accept)


def _accept_missing(site: Site, archives: Iterable[MissingArchive], reporter: Reporter) -> None:
    """Record the acceptance on this machine only: the machine that prunes trusts no other with it."""
    with site.lock_vaults(site.vaults, "drkit accept", reporter):
        for missing in archives:
            record = recorded_archives(site.vaults[missing.vault], site.slug)
            before = record.read()
            record.write(before.replace(accepted={**before.accepted, missing.archive: missing.archive_id}))


def _shrinkage(site: Site, name: str, reporter: Reporter) -> Iterator[_Loss]:
    catalog = site.read_catalog()
    for problem in catalog.problems:
        reporter.warn(problem.message)
    for point in [catalog.find(name)] if name else catalog.points:
        if findings := shrinkage_findings(unaccepted_losses([point])):
            yield _Loss(
                f"{SHRINKAGE}/{point.id}",
                "; ".join(finding.message for finding in findings),
                "this lets retention delete the only copy of lost data",
                partial(_accept_shrinkage, site, point),
            )


def _accept_shrinkage(site: Site, point: Point) -> None:
    signer = signing.load_or_create_signer(site.config, may_create=False)
    accept_shrinkage([point], site.vaults, signer, SystemClock().now())
