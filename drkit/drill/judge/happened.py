"""What a drill brought about: promotions, and pods that came back elsewhere. Pure."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from drkit.drill.judge.finding import exceeded, invalid, note
from drkit.drill.record import BACKUP_ENDED, NEW_PRIMARY, POD_CREATED, POD_READY, WATCH_TROUBLE
from drkit.drill.values import BACKUP, PROMOTED, RESCHEDULED
from drkit.drill.verdict import Happened

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.drill.judge.faults import Faults
    from drkit.drill.judge.finding import Finding
    from drkit.drill.judge.sights import Sight
    from drkit.drill.record import Event
    from drkit.drill.values import Drill

_PODS = "pod-"
_GENERATED = re.compile(r"(-[0-9a-f]{6,10})?-[a-z0-9]{5}$|-\d+$")
"""The suffix that a controller appends to a workload's name to name its pods."""


def promotions(seen: Sequence[Sight], faults: Faults) -> list[Sight]:
    """Return the promotions after the first fault."""
    first = faults.first
    return [
        timed
        for timed in seen
        if timed.what == NEW_PRIMARY
        and first is not None
        and timed.at >= first
        and timed.event.more.get("to") != ""
        and timed.event.more.get("to", timed.event.who) != timed.event.more.get("from")
    ]


def rescheduled(drill: Drill, seen: Sequence[Sight], faults: Faults) -> list[Sight]:
    """Return the ready events of the pods that replaced those hit by a fault.

    A replacement belongs to the same workload, was created after the first fault and runs on an unaffected node. An
    existing pod that becomes ready again does not count.
    """
    first = faults.first
    if first is None:
        return []
    targets = {injection.target for injection in drill.injections}
    affected = {workload_of(timed.event) for timed in seen if _about_pod(timed) and {timed.node, timed.event.who} & targets}
    created = {_pod(timed.event) for timed in seen if timed.what == POD_CREATED and timed.at >= first}
    replacements: dict[str, Sight] = {}
    for timed in seen:
        is_new = timed.what == POD_READY and timed.at >= first and _pod(timed.event) in created
        if is_new and workload_of(timed.event) in affected and timed.node not in targets:
            replacements.setdefault(_pod(timed.event), timed)
    return list(replacements.values())


def happened(promoted: Sequence[Sight], moved: Sequence[Sight], faults: Faults) -> list[Happened]:
    """Return promotions and reschedulings in chronological order, each timed from the preceding fault."""
    recoveries = [(timed.at, PROMOTED, str(timed.event.more.get("to") or timed.event.who)) for timed in promoted]
    recoveries += [(timed.at, RESCHEDULED, timed.event.who) for timed in moved]
    return [
        Happened(kind, subject, at, round(at - sent, 6))
        for at, kind, subject in sorted(recoveries)
        if (sent := faults.before(at)) is not None
    ]


def missed(drill: Drill, found: Sequence[Happened]) -> Iterator[Finding]:
    """Yield a finding for each expected event that did not occur."""
    occurred = {recovery.what for recovery in found}
    if PROMOTED in drill.expect and PROMOTED not in occurred:
        yield exceeded("a promotion was expected, but none was observed")
    if RESCHEDULED in drill.expect and RESCHEDULED not in occurred:
        yield exceeded("rescheduling was expected, but no replacement pod became ready")


def backed_up(drill: Drill, events: Iterable[Event]) -> Iterator[Finding]:
    """Yield a finding if the backup that the scenario runs during the faults did not succeed."""
    if drill.during != BACKUP:
        return
    ended = next((event for event in events if event.what == BACKUP_ENDED), None)
    if ended is None:
        yield invalid("the result of the concurrent backup was not recorded")
    elif (status := str(ended.more.get("status", ""))) != "0":
        message = str(ended.more.get("said", ""))
        yield exceeded(f"the concurrent backup failed with exit code {status}{f': {message}' if message else ''}")


def unwatched(seen: Sequence[Sight]) -> Iterator[Finding]:
    """Yield a note for each watch that failed and may have missed events."""
    for subject, message in sorted({(timed.event.who, str(timed.event.more.get("said", ""))) for timed in seen if _blind(timed)}):
        yield note(f"the watch of {subject} was incomplete{f': {message}' if message else ''}; events may be missing")


def _blind(sight: Sight) -> bool:
    return sight.what == WATCH_TROUBLE


def _about_pod(sight: Sight) -> bool:
    return sight.what.startswith(_PODS)


def _pod(event: Event) -> str:
    return str(event.more.get("uid") or event.who)


def workload_of(event: Event) -> str:
    """Return a pod's workload, such as ``namespace/Deployment/docfast``, from its owner or its name."""
    namespace, _, name = event.who.rpartition("/")
    owner = event.more.get("owner") or _GENERATED.sub("", name)
    return f"{namespace}/{owner}"
