"""One line for people from the JSON document that a command prints. Pure."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Any

from drkit.errors import EXIT_CODES
from drkit.observe.text import printable
from drkit.points.descriptor import OK
from drkit.points.shrinkage import ShrinkageNotice
from drkit.posture.drift import APPLIED, KEPT
from drkit.schedule import jobs

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

LONGEST = 400


def summary(kind: str, status: int, printed: bytes, last_words: str) -> str:
    """Return a one-line summary of a run. ``stdout`` may be malformed; a negative status is a signal."""
    document = _document(printed)
    error = document.get("error")
    if isinstance(error, dict) and error.get("message"):
        return _short(str(error["message"]))
    try:
        details = _TOLD.get(kind, _nothing)(document)
    except (KeyError, TypeError, ValueError, AttributeError):
        details = ""
    if status == 0:
        return _short(details or "done")
    if status < 0:
        return _short(f"killed by signal {-status}: {last_words}".rstrip(": "))
    meaning = EXIT_CODES.get(status, "failed")
    return _short(f"{meaning}: {details or last_words}".rstrip(": "))


def passes(printed: bytes) -> bool:
    """Return whether a command reported a transient error."""
    error = _document(printed).get("error")
    return isinstance(error, dict) and error.get("passes") is True


def sealed(printed: bytes) -> bool:
    """Return whether a command sealed a recovery point, even a partial one."""
    return bool(_document(printed).get("id")) and "complete" in _document(printed)


def shrinkage(printed: bytes) -> tuple[ShrinkageNotice, ...]:
    """Return the unaccepted losses that a backup reported."""
    try:
        return tuple(ShrinkageNotice(**notice) for notice in _document(printed).get("shrinkage", ()))
    except TypeError:
        return ()


def _document(printed: bytes) -> dict[str, Any]:
    try:
        document = json.loads(printed)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _short(text: str) -> str:
    line = printable(" ".join(text.split()))
    return line if len(line) <= LONGEST else f"{line[: LONGEST - 1]}…"


def _backup(document: Mapping[str, Any]) -> str:
    if document["point"] is None:
        return "there was nothing to back up"
    sources = document["point"]["sources"]
    failed = [source["name"] for source in sources if source["status"] != OK]
    text = f"recovery point {document['id']}, {len(sources)} sources"
    return text if document["complete"] else f"{text}; incomplete: {', '.join(failed)}"


def _verify(document: Mapping[str, Any]) -> str:
    items = document["looked_at"]
    failures = [f"{item['what']}: {item['wrong'][0]}" for item in items if item["wrong"]]
    return f"{len(failures)} of {len(items)} failed; {'; '.join(failures)}" if failures else f"{len(items)} checked, all passed"


def _prune(document: Mapping[str, Any]) -> str:
    vaults = document["vaults"]
    return ", ".join(
        f"{name}: {len(vault['removed'])} points removed, {len(vault['kept'])} kept" for name, vault in vaults.items()
    )


def _harden(document: Mapping[str, Any]) -> str:
    patches = document["patches"]
    counts = Counter(patch["state"] for patch in patches)
    text = f"{len(patches)} patches and files: " + ", ".join(f"{count} {state}" for state, count in counts.items())
    failures = [f"{patch['object']} {patch['state']}" for patch in patches if patch["state"] not in {KEPT, APPLIED}]
    return f"{text}; {', '.join(failures)}" if failures else text


def _reap(document: Mapping[str, Any]) -> str:
    removed = sum(len(resources) for resources in document["reaped"].values())
    text = f"{removed} expired resources removed" if removed else "nothing has expired"
    failed = [f"{target}: {message}" for target, message in document["failed"].items()]
    return f"an expired rehearsal may remain on {'; '.join(failed)}" if failed else text


def _check(document: Mapping[str, Any]) -> str:
    checks = sorted(document["checks"], key=lambda check: check["ok"])
    return "; ".join(f"{check['name']}: {check['said']}" for check in checks)


def _drills(document: Mapping[str, Any]) -> str:
    failures = [
        ": ".join((f"{drill['scenario']} {drill['outcome']}", *drill.get("reasons", ())[:1]))
        for drill in document["verdicts"]
        if drill["outcome"] != "kept"
    ]
    failures += [f"{drill['scenario']} not run: {drill['why']}" for drill in document["unrun"]]
    drills = len(document["verdicts"]) + len(document["unrun"])
    text = f"suite {document['suite']}: {document['outcome']}, {drills} drills"
    return f"{text}; {'; '.join(failures)}" if failures else text


def _rehearsal(document: Mapping[str, Any]) -> str:
    return f"restored {document['point']} in {document['rto_seconds']:.0f} s, mode {document['mode']}"


def _nothing(_: Mapping[str, Any]) -> str:
    return ""


_TOLD: dict[str, Callable[[Mapping[str, Any]], str]] = {
    jobs.BACKUP: _backup,
    jobs.VERIFY: _verify,
    jobs.VERIFY_DEEP: _verify,
    jobs.PRUNE: _prune,
    jobs.HARDEN: _harden,
    jobs.REAP: _reap,
    jobs.CHECK: _check,
    jobs.DRILLS: _drills,
    jobs.REHEARSAL: _rehearsal,
}
