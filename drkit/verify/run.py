"""``drkit verify``: check that the backups are intact, and that they can be restored."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from pydantic import Field, computed_field

from drkit.backup.source_history import record_event, verification_event
from drkit.cluster.kube.api import KubeApi
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed
from drkit.common.findings import Finding, Severity, worst_severity
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.interfaces.finding_log import FindingLog
from drkit.interfaces.trial_restore import READ_NOT_RESTORED, is_unrestored
from drkit.sources.kinds import continuous_archives, expected_sources_if_any
from drkit.sources.selectors import known_sources
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.missing_archives import describe_unreadable_records
from drkit.vault.points.model import Point
from drkit.vault.points.selection import RecoverySet, select_newest, select_point
from drkit.vault.site import Site
from drkit.verify.archives import VerifyRun
from drkit.verify.copies import CopyVerification
from drkit.verify.known_problems import update_failed_trials, update_known_problems
from drkit.verify.read_log import ReadCoverage


@dataclass(frozen=True, kw_only=True)
class VerifyRequest:
    """What to verify, and how thoroughly."""

    point: str = ""
    """Empty for all points, or with ``deep`` for the newest backup of each source."""
    deep: bool = False
    from_vault: str = ""
    api: KubeApi | None = None
    """A cluster for dry runs."""


class CheckedSubject(Value):
    """A point, an archive or a vault, and the messages of its errors."""

    subject: str
    problems: list[str]


class VerifyReport(Value, arbitrary_types_allowed=True):
    """The result of a verification. An error is damage; a warning is an object that a restore would leave out."""

    deep: bool
    findings: list[Finding]
    coverage: dict[str, ReadCoverage]
    access_errors: list[DrkitError] = Field(exclude=True)
    """The errors of the vaults that could not be checked while others could."""

    @property
    def failures(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.is_failure]

    @property
    def error(self) -> DrkitError | None:
        """What has kept the verification from completing, unless it has found damage."""
        faults = [
            PreflightFailed(f"{item.subject} was {READ_NOT_RESTORED}: {item.message}", item.hint)
            for item in self.findings
            if is_unrestored(item) and item.exit_code
        ]
        return None if self.failures else next(iter([*self.access_errors, *faults]), None)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def read_not_restored(self) -> dict[str, str]:
        return {item.subject: f"{item.message} ({item.hint})" for item in self.findings if is_unrestored(item)}

    @computed_field  # type: ignore[prop-decorator]
    @property
    def verified(self) -> bool:
        return worst_severity(self.findings) is Severity.OK and not self.access_errors

    @computed_field  # type: ignore[prop-decorator]
    @property
    def checked(self) -> list[CheckedSubject]:
        problems = _messages_by_subject(self.failures)
        subjects = dict.fromkeys(finding.subject for finding in self.findings)
        return [CheckedSubject(subject=subject, problems=problems.get(subject, [])) for subject in subjects]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def refused(self) -> dict[str, list[str]]:
        return _messages_by_subject(finding for finding in self.findings if finding.severity is Severity.WARNING)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def unreachable(self) -> list[str]:
        return [error.message for error in self.access_errors]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        checked = self.checked
        failures = [f"{item.subject}: {item.problems[0]}" for item in checked if item.problems]
        if failures:
            return f"{len(failures)} of {len(checked)} failed; {'; '.join(failures)}"

        omissions = [f"{subject}: a restore will leave out {objects[0]}" for subject, objects in self.refused.items()]
        if omissions:
            return "; ".join(omissions)

        if self.read_not_restored:
            return f"{len(checked)} checked; {READ_NOT_RESTORED}: {', '.join(self.read_not_restored)}"
        return f"{len(checked)} checked, all passed"


def verify(site: Site, request: VerifyRequest, reporter: Reporter) -> VerifyReport:
    """Verify the backups, and record the outcome in the vaults and for ``drkit status``.

    Raises:
        NoSuchPoint: there is nothing to verify.
        DrkitError: the only vault is unreachable.
    """
    clock = SystemClock()
    deep = request.deep
    from_vault = request.from_vault
    if from_vault in site.copies:
        return _verify_copy(site, request, reporter)
    for warning in describe_unreadable_records(site.vaults.values(), site.slug):
        reporter.warn(warning)
    run = VerifyRun(site, clock, reporter, from_vault=from_vault)
    catalog = site.read_catalog(from_vault=from_vault)
    point = find_point(catalog, request)
    if point is None:
        run.check_all_vaults(catalog)
    elif not deep:
        run.verify_checksums(point)
    if deep:
        run.verify_by_restore(select_sources(site, catalog, point, reporter), request.api)
    if point is None and not from_vault:
        for archive in continuous_archives(site, reporter):
            run.verify_continuous(archive, catalog, deep=deep)
        run.access_errors += _check_copies(site, run.findings, reporter, read=deep)
    coverage = {} if point else run.read_due(catalog)
    findings = run.findings.items
    update_known_problems(site.config.cluster.name, findings, clock.now(), deep=deep, point=_scope(point, from_vault))
    if deep:
        update_failed_trials(site.config.cluster.name, run.tried, clock.now(), of_all=not (point or from_vault))
    report = VerifyReport(deep=deep, findings=findings, coverage=coverage, access_errors=run.access_errors)
    restored = [name for name, problem in run.tried.items() if problem is None]
    event = verification_event(clock.now(), known_sources(catalog.points), restored, report.failures)
    record_event(site.config.cluster.name, event)
    return report


def _check_copies(site: Site, findings: FindingLog, reporter: Reporter, *, read: bool) -> Iterator[DrkitError]:
    """Yield the errors of the copies that cannot be reached. Providers charge for downloads, so reading is optional."""
    for copy in site.copies.values():
        verification = CopyVerification(site, copy, findings, reporter, SystemClock().now())
        try:
            indexes = verification.check_versions()
            verification.read_newest(indexes if read else ())
        except DrkitError as error:
            yield error


def _verify_copy(site: Site, request: VerifyRequest, reporter: Reporter) -> VerifyReport:
    copy = site.copies[request.from_vault]
    findings = FindingLog()
    now = SystemClock().now()
    verification = CopyVerification(site, copy, findings, reporter, now)
    indexes = verification.check_versions()
    backups = site.list_backups(copy.name)
    point = backups.catalog.find(request.point) if request.point else None
    if request.deep:
        chosen = select_sources(site, backups.catalog, point, reporter).chosen
        verification.restore(backups, chosen, with_wal=copy.settings.wal and not point)
    else:
        verification.read_newest(indexes, point.id if point else "")
    scope = _scope(point, copy.name)
    update_known_problems(site.config.cluster.name, findings.items, now, deep=request.deep, point=scope)
    return VerifyReport(deep=request.deep, findings=findings.items, coverage={}, access_errors=[])


def find_point(catalog: Catalog, request: VerifyRequest) -> Point | None:
    """Return the point that the request names, if any."""
    if not request.point:
        return None
    point = catalog.find(request.point)
    vault = request.from_vault
    if vault in {listing.vault for listing in catalog.listings} and not point.entries_in(vault):
        raise NoSuchPoint(f"no archive of {point.id} found in vault {vault}", f"drkit points show {point.id}")
    return point


def select_sources(site: Site, catalog: Catalog, point: Point | None, reporter: Reporter) -> RecoverySet:
    """Return the sources of a point, or else the newest backup of each source."""
    if point:
        selected = select_point(point, accept_data_loss=True)
    else:
        selected = select_newest(catalog.points, expected=expected_sources_if_any(site.config))
    for warning in selected.warnings:
        reporter.warn(warning)
    return selected


def _scope(point: Point | None, vault: str) -> str:
    """Return what a verification was limited to. Damage elsewhere stays on record."""
    point_id = point.id if point else ""
    return f"{point_id} in vault {vault}:".lstrip() if vault else point_id


def _messages_by_subject(findings: Iterable[Finding]) -> dict[str, list[str]]:
    messages: dict[str, list[str]] = {}
    for finding in findings:
        messages.setdefault(finding.subject, []).append(finding.message)
    return messages
