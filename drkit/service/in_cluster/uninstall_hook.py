"""What ``helm uninstall`` runs first: stop drkit's pods, and remove what they keep on databases and nodes.

Deleting the chart's objects is not enough. A replication slot that is no longer read makes PostgreSQL keep its WAL, and
an interrupted drill may have left a fault on a node.
"""

from __future__ import annotations

import logging
from pathlib import Path

from drkit.availability.drill.revert import revert_drills
from drkit.cluster.kube import fields
from drkit.cluster.kube.restore_record import query_restore_id
from drkit.common.errors import FaultFailed, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.waiting import NotReady, wait_for
from drkit.config.in_pod import own_component, read_pod_setup
from drkit.config.loader import load_config
from drkit.restore.rehearsal.removal import rehearsing
from drkit.service.in_cluster.chart_release import COMPONENT_LABEL, ChartRelease
from drkit.service.schedule.job_queue import JobQueue
from drkit.sources.kinds import continuous_kinds

_log = logging.getLogger(__name__)

_STOP_SECONDS = 240.0
"""Longer than the grace period of the pods, in which a drill reverts its faults."""


def prepare_uninstall(file: Path, reporter: Reporter) -> None:
    """Stop all jobs, archive the last WAL, drop the replication slots, and revert what drills have left. Idempotent.

    Raises:
        DrkitError: something may be left. Helm then keeps the release, so that the user can try again.
    """
    config = load_config(file)
    release = ChartRelease.of(config)

    with reporter.task("stopping the jobs"):
        _stop_other_pods(release)

    # The cluster records which restore has built it, and the adoption writes the same id to the chart's Secrets. Both
    # ids are empty in a cluster that was never restored.
    is_adopted = query_restore_id(release.api) == read_pod_setup(file).restore
    if not is_adopted:
        # drkit has not worked in this cluster, and must not write its WAL to the vaults.
        _log.info("skipping the cleanup: a restore has built this cluster, and it has no backups yet")
        return

    JobQueue(config.cluster.name).release()  # drills on another node may have left the queue blocked
    for kind in continuous_kinds():
        kind.release(config, reporter, everything=True)

    revert_leftovers(file, reporter)

    with rehearsing(config, reporter) as left:  # no later job would remove the machines of a killed rehearsal
        _log.info("removed %d abandoned rehearsals", len(left.abandoned))


def _stop_other_pods(release: ChartRelease) -> None:
    """Delete the chart's workloads, except for this hook, and wait until their pods have ended."""

    def require_no_other_pod() -> None:
        # Delete again in each round, because a drill may start a Job while it ends.
        _delete_other_workloads(release)

        other_pods = [pod.name for pod in release.pods() if pod.labels.get(COMPONENT_LABEL) != own_component()]
        if other_pods:
            raise NotReady(", ".join(other_pods))

    wait_for("drkit's pods to end", require_no_other_pod, seconds=_STOP_SECONDS, error=PreflightFailed)


def _delete_other_workloads(release: ChartRelease) -> None:
    for plural in ("cronjobs", "deployments", "jobs", "pods"):
        for document in release.objects(plural):
            component = fields.labels(document).get(COMPONENT_LABEL)
            if component != own_component():
                release.api.delete(release.path(plural, fields.name(document)))


def revert_leftovers(file: Path, reporter: Reporter) -> None:
    """Revert what interrupted drills have left, or raise ``DrkitError``."""
    cleanup = revert_drills(file, reporter)
    for line in cleanup.reverted:
        reporter.note(line)

    if cleanup.failed:
        message = "\n".join(["cannot revert the leftovers of a drill:", *cleanup.failed])
        raise FaultFailed(message, "drkit drill revert")
