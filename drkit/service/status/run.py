"""``drkit status``: gather the facts, and assess them."""

from __future__ import annotations

import logging
from typing import NamedTuple

from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.state_files import list_unreadable_records
from drkit.rehearsal.record import RehearsalRecord
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.remote_history import read_remote_status, share_rehearsal
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.status.assess import add_local_facts, assess_status
from drkit.service.status.escrow import read_escrow_facts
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
            escrow = read_escrow_facts(config, site.file)
            restores = read_full_restores(config)
            status = add_local_facts(remote_status, escrow, restores, list_unreadable_records())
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


def _explain_vault_error(facts: StatusFacts) -> DrkitError | None:
    """Point a user who can read no vault to a locked copy that has backups."""
    error = facts.vault_error
    if error and facts.usable_copy:
        error.hint = f"{error.hint}\ncopy {facts.usable_copy} has backups: drkit runbook account-lost".strip()

    return error
