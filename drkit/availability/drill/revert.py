"""Revert what interrupted drills left behind: faults, probe databases, and pods that have moved.

This runs for ``drkit drill revert``, at the start of ``drkit drill run``, and between two drills if the first failed.

Such a *leftover* can keep the Kubernetes API down, and without the API drkit knows only the configured k3s servers.
It then reverts what it can reach, waits for the API, connects to all nodes, and reverts again. That is why some
functions return a new ``DrillCluster``.
"""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager
from pathlib import Path

from drkit.availability.drill.faults.cleanup import CleanupResult, revert_leftovers
from drkit.availability.drill.probes import database
from drkit.availability.drill.side_effects import revert_side_effects
from drkit.availability.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.cluster.kube.api import KubeApi
from drkit.common import state
from drkit.common.config_location import find_config
from drkit.common.errors import ClusterBusy, DrkitError, FaultFailed, KubeUnreachable
from drkit.common.progress import Reporter
from drkit.common.waiting import poll
from drkit.config.loader import load_config
from drkit.vault.points.archive_names import slug
from drkit.vault.site import learn_identity

_log = logging.getLogger(__name__)

_PING_PATH = "/api/v1/namespaces/kube-system"
_API_WAIT_SECONDS = 240.0
"""Allows a k3s server to boot and start etcd after it is powered on."""


def revert_drills(config_file: Path | None, reporter: Reporter) -> CleanupResult:
    """Revert the faults of earlier drills, drop their databases, and spread the pods as before.

    What cannot be reverted is listed in the result.

    Raises:
        ClusterBusy: a drill is running on this machine.
    """
    file = find_config(config_file)
    config = load_config(file)
    learn_identity(config)
    cluster = open_target_cluster(config, file, reporter)

    with lock_drills(cluster.name, "drill revert"):
        cluster, result = _revert_all(cluster, reporter)

        try:
            if api_is_up(cluster):
                result.reverted += database.drop_leftovers(cluster.kube)
                findings = revert_side_effects(cluster)
                result.failed += [finding.message for finding in findings if finding.is_failure]
            else:
                _log.info("leaving databases and pods as they are: the API does not answer")
        except DrkitError as error:
            result.failed.append(f"could not clean up the drill's database: {error.message}")

    return result


def lock_drills(cluster: str, operation: str) -> AbstractContextManager[None]:
    """Return a lock on the drills of a cluster, for this machine. Others see ``operation`` as its holder.

    drkit's Lease in the cluster is not enough, because it needs the API. While a drill has the API down, a second
    process would mistake the active faults for leftovers and revert them.

    Raises:
        ClusterBusy: another local process holds the lock.
    """

    def busy_error(holder: str) -> ClusterBusy:
        return ClusterBusy(
            f"another drill of this cluster is running on this machine: {holder}",
            "wait for it, or stop it with Ctrl-C, which reverts its faults; after a kill, run drkit drill revert",
        )

    return state.exclusive_lock(
        f"drill-{slug(cluster)}",
        activity=operation,
        wait=0.0,
        make_error=busy_error,
    )


def recover_api(cluster: DrillCluster, reporter: Reporter) -> DrillCluster:
    """Revert leftovers if they may be keeping the API down, and return the connections to use from now on."""
    if api_is_up(cluster):
        return cluster

    reporter.warn("the cluster's API does not answer: reverting any leftovers of earlier drills")
    cluster, result = _revert_all(cluster, reporter)
    for line in result.reverted:
        reporter.note(line)

    return cluster


def require_clean(cluster: DrillCluster, reporter: Reporter) -> DrillCluster:
    """Revert leftovers, and return the connections to use from now on.

    Raises:
        FaultFailed: a fault could not be reverted. Remaining databases and moved pods are only warnings.
    """
    with reporter.task("checking for leftovers of earlier drills"):
        cluster, result = _revert_all(cluster, reporter)

    for line in result.reverted:
        reporter.note(line)
    if result.failed:
        raise FaultFailed("\n".join(["cannot revert the leftovers of an earlier drill:", *result.failed]))

    for finding in revert_side_effects(cluster):
        reporter.warn(finding.message)

    return cluster


def api_is_up(cluster: DrillCluster) -> bool:
    """Return whether the API answers a request with short timeouts.

    Raises:
        KubeRefused: the API rejects the request.
    """
    try:
        cluster.fail_fast_api.get(_PING_PATH)
    except KubeUnreachable:
        return False

    return True


def _revert_all(cluster: DrillCluster, reporter: Reporter) -> tuple[DrillCluster, CleanupResult]:
    """Revert leftover faults, in two passes if the API is down. Return the current connections and the result."""
    if api_is_up(cluster):
        return cluster, _revert_once(cluster, cluster.kube)

    first_pass = _revert_once(cluster, api=None)
    with reporter.task("waiting for the cluster's API"):
        if not poll(lambda: api_is_up(cluster), seconds=_API_WAIT_SECONDS):
            return cluster, first_pass

    _log.info("looking for leftovers again: the API is back, and may list more nodes")
    reconnected = open_target_cluster(cluster.config, cluster.config_file, reporter)
    second_pass = _revert_once(reconnected, reconnected.kube)

    # The second pass has retried whatever failed in the first.
    result = CleanupResult(reverted=[*first_pass.reverted, *second_pass.reverted], failed=second_pass.failed)
    return reconnected, result


def _revert_once(cluster: DrillCluster, api: KubeApi | None) -> CleanupResult:
    return revert_leftovers(cluster.name, cluster.machines.values(), cluster.power, api, cluster.watchdog)
