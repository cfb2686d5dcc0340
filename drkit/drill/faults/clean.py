"""Cleanup of faults that earlier drills left on nodes, at the provider and in the API.

The cleanup is idempotent and safe to run while revert timers are armed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.drill.faults import armed, nft, notes
from drkit.drill.faults.cordon import ANNOTATION, UNCORDONED
from drkit.drill.faults.fill_disk import SUFFIX
from drkit.drill.faults.netem import HANDLE
from drkit.drill.faults.upgrade_k3s import OLD, PUT_BACK
from drkit.drill.faults.watchdog import settle
from drkit.errors import DrkitError
from drkit.process import tail
from drkit.providers.power import recall
from drkit.restore.etcd.scrub import NODES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api
    from drkit.cluster.node import Node
    from drkit.drill.faults.watchdog import Watchdog
    from drkit.providers.power import Power

_CLEAN_SECONDS = 240.0
# Run the revert scripts first. If a reboot removed them, find the leftovers by name.
_CLEAN = f"""
failed=0
for script in {armed.ROOT}/*/undo; do
    [ -e "$script" ] || continue
    name=${{script%/undo}} name=${{name##*/}}
    if output=$(sh "$script"); then echo "$name: $output"; else echo "$name could not be reverted" >&2; failed=1; fi
done
for entry in {armed.ROOT}/*/; do
    # A process that was killed while arming left no script, but may have left a token.
    [ -e "${{entry}}undo" ] || rm -rf "$entry"
done
[ "$failed" = 0 ] || exit 1
systemctl list-units --all --plain --no-legend '{armed.PREFIX}*' 2>/dev/null | while read -r unit _; do
    case $unit in {armed.PREFIX}*) ;; *) continue ;; esac
    systemctl kill --signal=KILL "$unit" 2>/dev/null
    systemctl stop "$unit" 2>/dev/null
    systemctl reset-failed "$unit" 2>/dev/null
    case $unit in *{armed.HOLDER}.service) echo "$unit is stopped" ;; esac
done
nft list tables 2>/dev/null | while read -r _ family name; do
    case $name in {nft.TABLE}*) nft delete table "$family" "$name" && echo "table $name was removed" ;; esac
done
tc qdisc show 2>/dev/null | sed -n 's/^qdisc [a-z]* {HANDLE} dev \\([^ ]*\\) root.*/\\1/p' | while read -r device; do
    tc qdisc del dev "$device" root && echo "$device is no longer delayed"
done
restore_k3s() {{
{PUT_BACK}
}}
for stays in {armed.STAYS}/*; do
    [ -f "$stays" ] || continue
    old=$(cat "$stays")
    case ${{old##*/}} in
        {armed.PREFIX}*{SUFFIX}) rm -f "$old" && rm -f "$stays" && echo "$old was removed" ;;
        *.{armed.PREFIX}*{OLD}) restore_k3s && echo "${{old%.{armed.PREFIX}*}} was restored" || exit 1 ;;
    esac
done
rmdir {armed.STAYS} {armed.ROOT} 2>/dev/null
exit 0
"""


@dataclass
class Cleaned:
    """One message for each leftover that was reverted (``done``) or could not be (``failed``)."""

    done: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)


def clean(
    cluster: str,
    nodes: Iterable[Node],
    power: Power | None = None,
    kube: Api | None = None,
    watchdog: Watchdog | None = None,
) -> Cleaned:
    """Revert the faults that earlier drills left in a cluster, continuing past failures.

    Faults at the provider need ``power``, and cordons need ``kube``.
    """
    result = Cleaned()
    # Restore power first, so that the nodes are reachable over SSH.
    for note in notes.all_of(cluster):
        _put_right(note, power, watchdog, result)
    for node in nodes:
        try:
            completed = armed.run(node, _CLEAN, deadline=_CLEAN_SECONDS)
        except DrkitError as error:
            result.failed.append(f"{node.name}: {error.message}")
            continue
        result.done += [f"{node.name}: {line}" for line in completed.stdout.decode(errors="replace").splitlines()]
        if completed.status != 0:
            result.failed.append(f"{node.name}: {tail(completed.stderr)}")
    if kube is not None:
        try:
            result.done += _uncordon(kube)
        except DrkitError as error:
            result.failed.append(error.message)
    return result


def _put_right(note: notes.Note, power: Power | None, watchdog: Watchdog | None, cleaned: Cleaned) -> None:
    if note.undone:
        # Already reverted. An unreachable watchdog is no reason to refuse a drill.
        if not settle(note, watchdog):
            cleaned.done.append(f"{note.name}: removed the revert timer on {note.watchdog}")
        return
    if power is None:
        cleaned.failed.append(f"{note.fault} of {note.recall.server} ({note.name}): no provider configured")
        return
    try:
        # Do not revert twice: the operator may have changed the server since.
        reverted = watchdog is not None and _has_undone(watchdog, note)
        message = "reverted by the watchdog" if reverted else recall(power, note.recall) or "nothing to revert"
    except DrkitError as error:
        cleaned.failed.append(f"{note.fault} of {note.recall.server} ({note.name}): {error.message}")
    else:
        cleaned.done.append(f"{note.name}: {message}{settle(note, watchdog)}")


def _has_undone(watchdog: Watchdog, note: notes.Note) -> bool:
    """Treat an unreachable watchdog as not having reverted the fault."""
    try:
        return watchdog.has_undone(note)
    except DrkitError:
        return False


def _uncordon(kube: Api) -> list[str]:
    """Uncordon the nodes that a drill cordoned."""
    messages = []
    for page in kube.pages(NODES.path):
        for node in page["items"]:
            name = node["metadata"]["name"]
            owner = (node["metadata"].get("annotations") or {}).get(ANNOTATION)
            if owner:
                kube.patch(NODES.object_path("", name), UNCORDONED)
                messages.append(f"{name} was uncordoned ({owner})")
    return messages
