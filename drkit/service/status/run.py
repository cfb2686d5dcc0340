"""``drkit status``: gather the facts, and assess them."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from drkit.backup.recovery_key.check import check_stored
from drkit.backup.recovery_key.publish import keep_published
from drkit.backup.recovery_key.risk_record import accepted_risks
from drkit.cluster.kube.expiry import check_expiry
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed, UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state_files import list_unreadable_records
from drkit.restore.engine.rehearsal_record import RehearsalRecord
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.remote_history import read_remote_status, share_rehearsal
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.status.accepted_risks import RISK, record_acceptance, risk_name
from drkit.service.status.assess import add_local_facts, assess_status
from drkit.service.status.facts import StatusFacts
from drkit.service.status.findings import risk
from drkit.service.status.gather import gather_facts
from drkit.service.status.model import ClusterStatus
from drkit.service.status.restores import read_full_restores
from drkit.vault.site import Site

_log = logging.getLogger(__name__)


class StatusResult(NamedTuple):
    """A status, with the error if no vault could be read. Metrics and notifications need the status even then."""

    status: ClusterStatus
    vault_error: DrkitError | None


def read_status(site: Site, reporter: Reporter) -> StatusResult:
    """Return whether the cluster could be restored right now, and why not.

    With the Helm chart, the records of the jobs are inside the cluster, so drkit determines the status there. If that
    gives no answer, the status is what this machine can see.
    """
    config = site.config
    clock = SystemClock()

    if config.is_remote_control:  # the Helm chart runs the jobs, and this process is outside the cluster
        try:
            release = ChartRelease.of(config)
            remote_status = read_remote_status(release)
            if share_rehearsal(config, reporter, known=remote_status.rehearsal):
                remote_status = read_remote_status(release)
        except DrkitError as error:
            _log.info("reading the status on this machine: drkit in the cluster gave none")
            message = f"drkit is not working in the cluster: {error.message}"
            delivery_problems = [risk("chart", message, error.hint)]
        else:
            restores = read_full_restores(config)
            findings_here = [*check_stored(site), *check_expiry(config.cluster, clock.now())]
            status = add_local_facts(remote_status, findings_here, restores, list_unreadable_records())
            return StatusResult(status, vault_error=None)
    else:
        delivery_problems = list(assess_deliveries(config, clock.now()))

    facts = gather_facts(site, clock, reporter, delivery_problems)
    return StatusResult(assess_status(facts), _explain_vault_error(facts))


def read_last_rehearsal(site: Site, reporter: Reporter) -> RehearsalRecord:
    """Return the rehearsal that decides the verdict, or raise ``PreflightFailed`` if there is none."""
    record = read_status(site, reporter).status.rehearsal
    if record is None or record.is_real:
        raise PreflightFailed("this cluster has not been rehearsed since it was built", "drkit rehearse")

    return record


def list_risks(site: Site, names: Sequence[str], reporter: Reporter) -> list[Finding]:
    """Return the named risks, each with ``risk/NAME`` as its subject. ``risk`` alone means all that can be accepted.

    Raises:
        UsageError: the status has no such risk, or it cannot be accepted.
    """
    findings = read_status(site, reporter).status.findings
    risks = {f"{RISK}/{risk_name(finding)}": finding for finding in findings if risk_name(finding)}

    selected = list(risks) if list(names) == [RISK] else names
    for name in selected:
        if name not in risks:
            raise UsageError(
                f"{name} is not a present risk that can be accepted", "list them: drkit status accept risk"
            )

    return [risks[name].replace(subject=name) for name in selected]


def accept_risks(site: Site, names: Sequence[str], reporter: Reporter) -> list[Finding]:
    """Leave the named risks out of the verdict from now on, and return them. Raises as ``list_risks``."""
    risks = list_risks(site, names, reporter)

    accepted = [finding.subject.removeprefix(f"{RISK}/") for finding in risks]
    record_acceptance(site.config.cluster.name, accepted, SystemClock().now())
    keep_published(site, reporter)
    return risks


def revoke_risks(site: Site, names: Sequence[str], reporter: Reporter) -> None:
    """Let accepted risks count again, or raise ``UsageError`` if one was not accepted."""
    record = accepted_risks(site.config.cluster.name)
    accepted = record.read()

    for name in names:
        if accepted.pop(name.removeprefix(f"{RISK}/"), None) is None:
            raise UsageError(f"{name} is not an accepted risk", "list them: drkit status accept risk")

    record.write(accepted)
    keep_published(site, reporter)


def _explain_vault_error(facts: StatusFacts) -> DrkitError | None:
    """Point a user who can read no vault to a locked copy that has backups."""
    error = facts.vault_error
    if error and facts.usable_copy:
        error.hint = f"{error.hint}\ncopy {facts.usable_copy} has backups: drkit restore runbook account-lost".strip()

    return error
