"""Cleanup of faults that earlier drills left on nodes, at the provider and in the API.

The cleanup is idempotent and safe to run while revert timers are armed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError
from drkit.common.process import tail
from drkit.drill.faults import revert_timer
from drkit.drill.faults.fill_disk import FILLER_SUFFIX
from drkit.drill.faults.kubernetes_api import ANNOTATION, UNCORDON_PATCH
from drkit.drill.faults.network_partitions import TABLE_PREFIX
from drkit.drill.faults.processes import OLD_SUFFIX, RESTORE_BINARY_SCRIPT
from drkit.drill.faults.revert_watchdog import RevertNote, RevertWatchdog, finish_revert, list_notes
from drkit.providers.power_control import PowerControl, apply_revert

_CLEANUP_TIMEOUT = 240.0
# Run the revert scripts first. If a reboot removed them, find the leftovers by name.
_CLEANUP_SCRIPT = f"""
failed=0
for script in {revert_timer.RUNTIME_DIR}/*/undo; do
    [ -e "$script" ] || continue
    name=${{script%/undo}} name=${{name##*/}}
    if output=$(sh "$script"); then echo "$name: $output"; else echo "$name could not be reverted" >&2; failed=1; fi
done
for entry in {revert_timer.RUNTIME_DIR}/*/; do
    # A process that was killed while arming left no script, but may have left a token.
    [ -e "${{entry}}undo" ] || rm -rf "$entry"
done
[ "$failed" = 0 ] || exit 1
systemctl list-units --all --plain --no-legend '{revert_timer.NAME_PREFIX}*' 2>/dev/null | while read -r unit _; do
    case $unit in {revert_timer.NAME_PREFIX}*) ;; *) continue ;; esac
    systemctl kill --signal=KILL "$unit" 2>/dev/null
    systemctl stop "$unit" 2>/dev/null
    systemctl reset-failed "$unit" 2>/dev/null
done
nft list tables 2>/dev/null | while read -r _ family name; do
    case $name in {TABLE_PREFIX}*) nft delete table "$family" "$name" && echo "table $name was removed" ;; esac
done
restore_k3s() {{
{RESTORE_BINARY_SCRIPT}
}}
for marker in {revert_timer.PERSISTENT_DIR}/*; do
    [ -f "$marker" ] || continue
    old=$(cat "$marker")
    case ${{old##*/}} in
        {revert_timer.NAME_PREFIX}*{FILLER_SUFFIX}) rm -f "$old" && rm -f "$marker" && echo "$old was removed" ;;
        *.{revert_timer.NAME_PREFIX}*{OLD_SUFFIX})
            restore_k3s && echo "${{old%.{revert_timer.NAME_PREFIX}*}} was restored" || exit 1 ;;
    esac
done
rmdir {revert_timer.PERSISTENT_DIR} {revert_timer.RUNTIME_DIR} 2>/dev/null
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

    Faults at the provider need ``power``, and cordons need ``kube``.
    """
    result = CleanupResult()
    # Restore power first, so that the nodes are reachable over SSH.
    for note in list_notes(cluster):
        _revert_note(note, power, watchdog, result)
    for node in nodes:
        try:
            completed = revert_timer.run_script(node, _CLEANUP_SCRIPT, deadline=_CLEANUP_TIMEOUT)
        except DrkitError as error:
            result.failed.append(f"{node.name}: {error.message}")
            continue
        result.reverted += [f"{node.name}: {line}" for line in completed.stdout.decode(errors="replace").splitlines()]
        if completed.status != 0:
            result.failed.append(f"{node.name}: {tail(completed.stderr)}")
    if kube is not None:
        try:
            result.reverted += _uncordon(kube)
        except DrkitError as error:
            result.failed.append(error.message)
    return result


def _revert_note(
    note: RevertNote, power: PowerControl | None, watchdog: RevertWatchdog | None, result: CleanupResult
) -> None:
    if note.reverted:
        # Already reverted. An unreachable watchdog is no reason to refuse a drill.
        if not finish_revert(note, watchdog):
            result.reverted.append(f"{note.name}: removed the revert timer on {note.watchdog}")
        return
    if power is None:
        result.failed.append(f"{note.fault} of {note.original.server} ({note.name}): no provider configured")
        return
    try:
        # Do not revert twice: the operator may have changed the server since.
        reverted = watchdog is not None and _watchdog_reverted(watchdog, note)
        message = "reverted by the watchdog" if reverted else apply_revert(power, note.original) or "nothing to revert"
    except DrkitError as error:
        result.failed.append(f"{note.fault} of {note.original.server} ({note.name}): {error.message}")
    else:
        result.reverted.append(f"{note.name}: {message}{finish_revert(note, watchdog)}")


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
        if owner := node.annotations.get(ANNOTATION):
            kube.patch(NodeView.resource.object_path(*node.ref), UNCORDON_PATCH)
            messages.append(f"{node.name} was uncordoned ({owner})")
    return messages
