"""Cleanup of faults that earlier drills left on nodes, at the provider and in the API.

It runs for ``drkit drill revert`` and before new drills, in case drkit was killed before it reverted a fault. Each
kind of fault leaves a trace by which it is found:

- At the provider (power-off, detach): a *note*, which is a file on this machine with the state to restore. The
  *watchdog*, a timer outside the drkit process, may have reverted the fault since.
- On a node: a revert script under ``/run``, and for files that outlast a reboot, a *marker* file with their path.
- In the API (cordon, drain): an annotation on the node.

The cleanup is idempotent and safe to run while revert timers are armed.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field

from drkit.availability.drill.faults.fill_disk import FILLER_SUFFIX
from drkit.availability.drill.faults.kubernetes_api import ANNOTATION, UNCORDON_PATCH
from drkit.availability.drill.faults.network_partitions import TABLE_PREFIX
from drkit.availability.drill.faults.revert_timer import NAME_PREFIX, PERSISTENT_DIR, RUNTIME_DIR, run_script
from drkit.availability.drill.faults.revert_watchdog import RevertNote, RevertWatchdog, finish_revert, list_notes
from drkit.availability.drill.faults.upgrade_k3s import OLD_SUFFIX, RESTORE_BINARY_SCRIPT
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError
from drkit.common.process import tail
from drkit.target.providers.power_control import PowerControl, apply_revert

_log = logging.getLogger(__name__)

_CLEANUP_TIMEOUT_SECONDS = 240.0

_CLEANUP_SCRIPT = f"""
# Run the revert scripts that are still there.
failed=0
for script in {RUNTIME_DIR}/*/revert; do
    [ -e "$script" ] || continue
    name=${{script%/revert}} name=${{name##*/}}
    if output=$(sh "$script"); then echo "$name: $output"; else echo "$name could not be reverted" >&2; failed=1; fi
done
for entry in {RUNTIME_DIR}/*/; do
    # A process that was killed while arming left no script, but may have left a token.
    [ -e "${{entry}}revert" ] || rm -rf "$entry"
done
[ "$failed" = 0 ] || exit 1

# Find by name what has no script any more: units, then nftables tables.
systemctl list-units --all --plain --no-legend '{NAME_PREFIX}*' 2>/dev/null | while read -r unit _; do
    case $unit in {NAME_PREFIX}*) ;; *) continue ;; esac
    systemctl kill --signal=KILL "$unit" 2>/dev/null
    systemctl stop "$unit" 2>/dev/null
    systemctl reset-failed "$unit" 2>/dev/null
done
nft list tables 2>/dev/null | while read -r _ family name; do
    case $name in {TABLE_PREFIX}*) nft delete table "$family" "$name" && echo "table $name was removed" ;; esac
done

# Files outlast a reboot. Each has a marker that holds its path.
restore_k3s() {{
{RESTORE_BINARY_SCRIPT}
}}
for marker in {PERSISTENT_DIR}/*; do
    [ -f "$marker" ] || continue
    old=$(cat "$marker")
    case ${{old##*/}} in
        {NAME_PREFIX}*{FILLER_SUFFIX}) rm -f "$old" && rm -f "$marker" && echo "$old was removed" ;;
        *.{NAME_PREFIX}*{OLD_SUFFIX})
            restore_k3s && echo "${{old%.{NAME_PREFIX}*}} was restored" || exit 1 ;;
    esac
done

rmdir {PERSISTENT_DIR} {RUNTIME_DIR} 2>/dev/null
exit 0
"""


@dataclass
class CleanupResult:
    """One message for each leftover that was reverted, and for each that could not be."""

    reverted: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)


def revert_leftovers(
    cluster: str,
    nodes: Iterable[Node],
    power: PowerControl | None = None,
    kube: KubeApi | None = None,
    watchdog: RevertWatchdog | None = None,
) -> CleanupResult:
    """Revert the faults that earlier drills left in a cluster, continuing past failures.

    Without ``power``, faults at the provider are reported as failures. Without ``kube``, cordons are not looked for.
    """
    result = CleanupResult()

    # Restore power first, so that the nodes are reachable over SSH.
    for note in list_notes(cluster):
        _revert_provider_fault(note, power, watchdog, result)

    for node in nodes:
        _clean_node(node, result)

    if kube is not None:
        try:
            result.reverted += _uncordon(kube)
        except DrkitError as error:
            result.failed.append(error.message)

    return result


def _revert_provider_fault(
    note: RevertNote, power: PowerControl | None, watchdog: RevertWatchdog | None, result: CleanupResult
) -> None:
    if note.reverted:
        # An earlier run reverted the fault, but could not cancel the watchdog's timer. A warning means that this has
        # failed again. It is not listed as a failure, because that would block all drills.
        warning = finish_revert(note, watchdog)
        if not warning:
            result.reverted.append(f"{note.name}: removed the revert timer on {note.watchdog}")
        return

    description = f"{note.fault} of {note.original.machine} ({note.name})"
    if power is None:
        result.failed.append(f"{description}: no provider configured")
        return

    if watchdog is not None and _watchdog_reverted(watchdog, note):
        # A second revert could override what the user has done to the machine since.
        _log.info("not reverting %s: the watchdog has done it", note.name)
        message = "reverted by the watchdog"
    else:
        try:
            message = apply_revert(power, note.original) or "nothing to revert"
        except DrkitError as error:
            result.failed.append(f"{description}: {error.message}")
            return

    warning = finish_revert(note, watchdog)
    result.reverted.append(f"{note.name}: {message}{warning}")


def _clean_node(node: Node, result: CleanupResult) -> None:
    try:
        completed = run_script(node, _CLEANUP_SCRIPT, deadline=_CLEANUP_TIMEOUT_SECONDS)
    except DrkitError as error:
        result.failed.append(f"{node.name}: {error.message}")
        return

    # The script prints a line for each leftover that it has reverted, even if it fails later.
    for line in completed.stdout.decode(errors="replace").splitlines():
        result.reverted.append(f"{node.name}: {line}")

    if completed.status != 0:
        result.failed.append(f"{node.name}: {tail(completed.stderr)}")


def _watchdog_reverted(watchdog: RevertWatchdog, note: RevertNote) -> bool:
    """Treat an unreachable watchdog as not having reverted the fault."""
    try:
        return watchdog.has_reverted(note)
    except DrkitError:
        return False


def _uncordon(kube: KubeApi) -> list[str]:
    """Uncordon the nodes that a drill cordoned."""
    messages = []
    for node in NodeView.read_all(kube):
        if injection_name := node.annotations.get(ANNOTATION):
            kube.patch(NodeView.resource.object_path(*node.ref), UNCORDON_PATCH)
            messages.append(f"{node.name} was uncordoned ({injection_name})")

    return messages
