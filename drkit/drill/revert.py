"""Revert what interrupted drills left behind: on request, and before every drill."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from drkit.cluster.kube.api import KubeApi
from drkit.common import state
from drkit.common.config_location import find_config
from drkit.common.errors import ClusterBusy, DrkitError, FaultFailed, KubeUnreachable
from drkit.common.progress import Reporter
from drkit.common.waiting import poll
from drkit.config.loader import load_config
from drkit.drill.faults.cleanup import CleanupResult, revert_leftovers
from drkit.drill.probes import database
from drkit.drill.side_effects import revert_side_effects
from drkit.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.vault.points.archive_names import slug

_PING_PATH = "/api/v1/namespaces/kube-system"
_API_TIMEOUT = 240.0
"""Allows a server to boot and start etcd after it is powered on."""


def undo_drills(config_file: Path | None, reporter: Reporter) -> CleanupResult:
    """Revert the faults of earlier drills, drop their databases, and spread the pods as before.

    Raises:
        ClusterBusy: a drill is running on this machine.
    """
    file = find_config(config_file)
    cluster = open_target_cluster(load_config(file), file, reporter)
    with lock_drills(cluster.name, "drill revert"):
        cluster, result = _revert_all(cluster, reporter)
        try:
            if api_is_up(cluster):
                result.reverted += database.drop_leftovers(cluster.kube)
                result.failed += [finding.message for finding in revert_side_effects(cluster) if finding.is_failure]
        except DrkitError as error:
            result.failed.append(f"could not clean up the drill's database: {error.message}")
    return result


def lock_drills(cluster: str, operation: str) -> AbstractContextManager[None]:
    """Return a local lock on the drills of a cluster.

    The cluster's lease is not enough. While a drill has the API down, a second process would mistake the active faults
    for leftovers and revert them.

    Raises:
        ClusterBusy: another local process holds the lock.
    """

    def busy_error(holder: str) -> ClusterBusy:
        return ClusterBusy(
            f"another drill of this cluster is running on this machine: {holder}",
            "wait for it, or stop it with Ctrl-C, which reverts its faults; after a kill, run drkit drill revert",
        )

    return state.exclusive_lock(f"drill-{slug(cluster)}", operation, 0.0, busy_error, lambda _: None)


def recover_api(cluster: DrillCluster, reporter: Reporter) -> DrillCluster:
    """Revert leftovers if they may be keeping the API down, and return the connections to use from now on."""
    if not api_is_up(cluster):
        reporter.warn("the cluster's API does not answer: reverting any leftovers of earlier drills")
        cluster, result = _revert_all(cluster, reporter)
        for line in result.reverted:
            reporter.note(line)
    return cluster


def require_clean(cluster: DrillCluster, reporter: Reporter) -> DrillCluster:
    """Revert leftovers, and return the connections to use from now on.

    Raises:
        FaultFailed: a leftover could not be reverted.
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


def _revert_all(cluster: DrillCluster, reporter: Reporter) -> tuple[DrillCluster, CleanupResult]:
    """If the API was down, connect again and repeat once it is back, because only the API lists all nodes."""
    if api_is_up(cluster):
        return cluster, _revert_once(cluster, cluster.kube)
    first = _revert_once(cluster, None)
    with reporter.task("waiting for the cluster's API"):
        if not poll(lambda: api_is_up(cluster), seconds=_API_TIMEOUT):
            return cluster, first
    reconnected = open_target_cluster(cluster.config, cluster.config_file, reporter)
    second = _revert_once(reconnected, reconnected.kube)
    return reconnected, CleanupResult([*first.reverted, *second.reverted], second.failed)


def _revert_once(cluster: DrillCluster, api: KubeApi | None) -> CleanupResult:
    return revert_leftovers(cluster.name, cluster.hosts.values(), cluster.power, api, cluster.watchdog)


def api_is_up(cluster: DrillCluster) -> bool:
    """Return whether the API answers at once."""
    try:
        cluster.fail_fast_api.get(_PING_PATH)
    except KubeUnreachable:
        return False
    return True
