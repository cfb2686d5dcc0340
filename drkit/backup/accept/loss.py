"""``drkit status accept``: the user gives up data that drkit would otherwise protect, or keep reporting.

Each loss has a name, so that accepting one never accepts another:

- ``rollback/VAULT``: the vault was reset to an earlier state. Borg refuses it until then.
- ``replaced/VAULT``: the vault was deleted or recreated. drkit refuses its address until then.
- ``missing/POINT``, ``missing/VOLUME``, ``missing/wal``: archives were deleted or changed. Pruning stops until then.
- ``history/SERVER``: a database server was replaced or went back in time. Restores ask which state to use until then.
- ``smaller/POINT``: a source lost half of its content. Retention keeps the last point with the data until then.
- ``state``: drkit could not read some of its own records. The status is "at risk" until then.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from drkit.backup.accept.rollback import accept_rollback, is_rolled_back, list_sealed_points
from drkit.backup.linked_repositories import find_missing_linked
from drkit.backup.prepare_vaults import remove_vault_records
from drkit.backup.prune.survey_vaults import survey_vaults
from drkit.backup.shrinkage import shrinkage_findings, unaccepted_losses
from drkit.common import unreadable_records
from drkit.common.clock import SystemClock
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Confirm, Reporter
from drkit.common.state_files import list_unreadable_records
from drkit.common.values import Value
from drkit.sources.kinds import continuous_archives
from drkit.vault.base import Vault
from drkit.vault.local_state import last_address
from drkit.vault.points import signing
from drkit.vault.points.accepted_losses import accept_shrinkage
from drkit.vault.points.missing_archives import MissingArchive, recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.site import Site

ROLLBACK = "rollback"
REPLACED = "replaced"
MISSING = "missing"
SHRINKAGE = "smaller"
HISTORY = "history"
STATE = "state"

_NAME = re.compile(rf"({ROLLBACK}|{SHRINKAGE}|{HISTORY})(/.+)?|({MISSING}|{REPLACED})/.+|{STATE}")
"""``CAUSE/SUBJECT``. Three causes may also stand alone, for all their losses.

Missing archives may be an attack, so they cannot be accepted all at once.
"""
_DELETION_BECOMES_FINAL = "this lets the next prune make a deletion final"


class LossReport(Value):
    """Losses, each with its name as the subject, and with what accepting it does as the hint."""

    accepted: bool
    losses: list[Finding]


@dataclass(frozen=True, kw_only=True)
class _Loss:
    """A loss that was found. Nothing changes until ``accept`` is called."""

    name: str
    message: str
    consequence: str
    accept: Callable[[], None]

    @property
    def finding(self) -> Finding:
        cause, _, _ = self.name.partition("/")
        return Finding(code=cause, subject=self.name, message=self.message, hint=self.consequence)


def list_losses(site: Site, names: Sequence[str], reporter: Reporter) -> LossReport:
    """Return the named losses, or without names all that this machine sees. Change nothing."""
    if names:
        losses = _find_named(site, names, reporter)
    else:
        losses = _find_all(site, reporter)

    return LossReport(accepted=False, losses=[loss.finding for loss in losses])


def accept_losses(site: Site, names: Sequence[str], confirm: Confirm, reporter: Reporter) -> LossReport:
    """Accept the named losses, after the user has confirmed exactly these. Safe to repeat after an error.

    Raises:
        UsageError: a name is invalid.
        NoSuchPoint: a point does not exist, or has no missing archives.
    """
    losses = _find_named(site, names, reporter)
    if not losses:
        return LossReport(accepted=False, losses=[])

    confirm("; ".join(f"{loss.consequence}: {loss.message}" for loss in losses))
    for loss in losses:
        loss.accept()

    return LossReport(accepted=True, losses=[loss.finding for loss in losses])


def only_reads_vaults(names: Sequence[str]) -> bool:
    """Return whether accepting these losses writes to no vault.

    Only then may ``ssh.prune_key`` be used, the key with full access to a vault that is otherwise append-only. A write
    with it would make earlier deletions in the vault final.
    """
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


def _find_all(site: Site, reporter: Reporter) -> list[_Loss]:
    if lost_records := list(_lost_records()):
        return lost_records  # the search for missing archives relies on the records

    rollbacks = list(_rollbacks(site, reporter))
    if rollbacks:
        return rollbacks  # such a vault cannot be read for other losses

    return [*_missing(site, reporter), *_shrinkage(site, reporter), *_histories(site, reporter)]


def _find_named(site: Site, names: Sequence[str], reporter: Reporter) -> list[_Loss]:
    losses: list[_Loss] = []
    missing_subjects: set[str] = set()

    for name in names:
        if not _NAME.fullmatch(name):
            raise UsageError(
                f"{name}: expected smaller/ID, missing/ID, history/SERVER, replaced/VAULT, rollback/VAULT or state",
                "list the losses: drkit status accept",
            )

        cause, _, subject = name.partition("/")
        if cause == ROLLBACK:
            losses += _rollbacks(site, reporter, only=subject)
        elif cause == REPLACED:
            losses.append(_replacement(site, site.vault(subject), reporter))
        elif cause == SHRINKAGE:
            losses += _shrinkage(site, reporter, only=subject)
        elif cause == STATE:
            losses += _lost_records()
        elif cause == HISTORY:
            losses += _histories(site, reporter, only=subject)
        else:
            missing_subjects.add(subject)  # one survey of the vaults serves them all

    if missing_subjects:
        losses += _named_missing(site, missing_subjects, reporter)

    distinct = {loss.name: loss for loss in losses}
    return list(distinct.values())


# This machine's records


def is_about_own_records(names: Sequence[str]) -> bool:
    """Return whether the only loss is ``state``, and this machine has such records. The Helm chart has its own."""
    return list(names) == [STATE] and bool(list_unreadable_records())


def _lost_records() -> Iterator[_Loss]:
    records = list_unreadable_records()

    def accept_all() -> None:
        for record in records:
            unreadable_records.accept(record)

    if records:
        yield _Loss(
            name=STATE,
            message=f"could not read {', '.join(map(str, records))}",
            consequence="this gives up what these records knew, such as a failed verification or a deleted backup",
            accept=accept_all,
        )


# Vaults


def _rollbacks(site: Site, reporter: Reporter, *, only: str = "") -> Iterator[_Loss]:
    """Yield the rollbacks that this machine has noticed, or that of the vault ``only``, noticed or not."""
    vaults = [site.vault(only)] if only else filter(is_rolled_back, site.vaults.values())

    for vault in vaults:
        remaining, lost = list_sealed_points(site, vault)
        newest = max(remaining, default="none")
        lost_ids = ", ".join(lost) or "none"

        yield _Loss(
            name=f"{ROLLBACK}/{vault.name}",
            message=f"newest backup: {newest}; lost, as far as this machine knows: {lost_ids}",
            consequence=f"this gives up everything that vault {vault.name} no longer has",
            accept=partial(accept_rollback, site, vault, lost, reporter),
        )


def _replacement(site: Site, vault: Vault, reporter: Reporter) -> _Loss:
    """Return the loss of a replaced vault. The user's word is enough, so the vault itself is not read."""

    def forget_vault() -> None:
        with site.lock_vaults([vault.name], "drkit status accept", reporter):
            remove_vault_records(vault.identity)
            last_address(site.config.cluster.name, vault.name).remove()

    return _Loss(
        name=f"{REPLACED}/{vault.name}",
        message="the repository and the backups that were at this address are given up",
        consequence=(f"this machine will no longer notice that vault {vault.name} was replaced or has lost backups"),
        accept=forget_vault,
    )


# Missing archives


def _named_missing(site: Site, subjects: Iterable[str], reporter: Reporter) -> list[_Loss]:
    subjects_by_name = {f"{MISSING}/{subject}": subject for subject in subjects}
    losses = [loss for loss in _missing(site, reporter) if loss.name in subjects_by_name]

    lost_names = {loss.name for loss in losses}
    unaffected = sorted(subject for name, subject in subjects_by_name.items() if name not in lost_names)
    if unaffected:
        raise NoSuchPoint(
            f"no archives are missing from {', '.join(unaffected)}", "list the missing ones: drkit backups prune --plan"
        )

    return losses


def _missing(site: Site, reporter: Reporter) -> Iterator[_Loss]:
    survey = survey_vaults(site, reporter)

    yield from _missing_from_points(site, survey.missing, reporter)
    yield from _missing_from_linked_repositories(site, survey.catalog.points, reporter)
    yield from _missing_from_continuous_archives(site, reporter)


def _missing_from_points(site: Site, missing: Iterable[MissingArchive], reporter: Reporter) -> Iterator[_Loss]:
    by_point: dict[str, list[MissingArchive]] = defaultdict(list)
    for archive in missing:
        by_point[archive.point].append(archive)

    for point, archives in sorted(by_point.items()):
        yield _Loss(
            name=f"{MISSING}/{point}",
            message="; ".join(map(str, archives)),
            consequence=_DELETION_BECOMES_FINAL,
            accept=partial(_accept_missing, site, archives, reporter),
        )


def _missing_from_linked_repositories(site: Site, points: Sequence[Point], reporter: Reporter) -> Iterator[_Loss]:
    by_source: dict[str, list[MissingArchive]] = defaultdict(list)
    for vault in site.vaults:
        for source, archive in find_missing_linked(site, vault, points, reporter):
            by_source[source].append(archive)

    for source, archives in sorted(by_source.items()):
        messages = [f"vault {missing.vault}: the archive {missing.archive} {missing.problem}" for missing in archives]
        yield _Loss(
            name=f"{MISSING}/{source}",
            message="; ".join(messages),
            consequence=_DELETION_BECOMES_FINAL,
            accept=partial(_accept_missing, site, archives, reporter),
        )


def _missing_from_continuous_archives(site: Site, reporter: Reporter) -> Iterator[_Loss]:
    for continuous in continuous_archives(site, reporter):
        damage = continuous.damage(SystemClock().now())
        if damage:
            yield _Loss(
                name=f"{MISSING}/{continuous.name}",
                message="; ".join(dict.fromkeys(damage.values())),
                consequence=_DELETION_BECOMES_FINAL,
                accept=partial(continuous.accept, damage),
            )


def _accept_missing(site: Site, archives: Iterable[MissingArchive], reporter: Reporter) -> None:
    """Record the acceptance on this machine only. The machine that prunes trusts no other machine to accept a loss."""
    with site.lock_vaults(site.vaults, "drkit status accept", reporter):
        for missing in archives:
            record = recorded_archives(site.vaults[missing.vault], site.slug)
            before = record.read()
            accepted = {**before.accepted, missing.archive: missing.archive_id}
            record.write(before.replace(accepted=accepted))


# Changed data


def _histories(site: Site, reporter: Reporter, *, only: str = "") -> Iterator[_Loss]:
    """Yield the changed histories of all database servers, or that of ``only``."""
    consequence = (
        "this makes restores use the present PostgreSQL server's data, and lets retention delete the earlier history"
    )

    for continuous in continuous_archives(site, reporter):
        for name, message, accept in continuous.changed_histories():
            if not only or name == only:
                yield _Loss(name=f"{HISTORY}/{name}", message=message, consequence=consequence, accept=accept)


def _shrinkage(site: Site, reporter: Reporter, *, only: str = "") -> Iterator[_Loss]:
    """Yield the unaccepted shrinkage of all points, or that of the point ``only``."""
    catalog = site.read_catalog()
    for problem in catalog.problems:
        reporter.warn(problem.message)

    points = [catalog.find(only)] if only else catalog.points
    for point in points:
        findings = shrinkage_findings(unaccepted_losses([point]))
        if findings:
            yield _Loss(
                name=f"{SHRINKAGE}/{point.id}",
                message="; ".join(finding.message for finding in findings),
                consequence="this lets retention delete the only backup of lost data",
                accept=partial(_accept_shrinkage, site, point),
            )


def _accept_shrinkage(site: Site, point: Point) -> None:
    signer = signing.load_or_create_signer(site.config, may_create=False)
    accept_shrinkage([point], site.vaults, signer, SystemClock().now())
