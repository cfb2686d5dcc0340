"""What a job's run did, from the JSON output of its command."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from drkit.cluster.declared_patches import APPLIED, UNCHANGED
from drkit.common.errors import EXIT_CODES
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import format_size, printable
from drkit.drill.report.suite import SKIPPED
from drkit.drill.verdict import PASSED
from drkit.service.monitor import job_events
from drkit.vault.points.descriptor import OK

MAX_SUMMARY_LENGTH = 400


def summarize_run(kind: str, status: int, stdout: bytes, last_message: str) -> str:
    """Return a one-line summary of a run. ``stdout`` may be malformed; a negative status is a signal."""
    document = _parse_output(stdout)
    error = document.get("error")
    if isinstance(error, dict) and error.get("message"):
        return _truncate(str(error["message"]))
    try:
        details = _SUMMARIZERS[kind](document)
    except (KeyError, TypeError, ValueError, AttributeError):
        details = ""
    if status == 0:
        return _truncate(details or "done")
    if status < 0:
        return _truncate(f"killed by signal {-status}: {last_message}".rstrip(": "))
    meaning = EXIT_CODES.get(status, "failed")
    return _truncate(f"{meaning}: {details or last_message}".rstrip(": "))


def is_transient_failure(stdout: bytes) -> bool:
    """Return whether a command reported a transient error."""
    error = _parse_output(stdout).get("error")
    return isinstance(error, dict) and error.get("transient") is True


def reported_shrinkage(stdout: bytes) -> tuple[Finding, ...]:
    """Return the unaccepted losses that a backup reported."""
    try:
        return tuple(Finding(**notice) for notice in _parse_output(stdout).get("shrinkage", ()))
    except TypeError:
        return ()


def _parse_output(stdout: bytes) -> dict[str, Any]:
    try:
        document = json.loads(stdout)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _truncate(text: str) -> str:
    line = printable(" ".join(text.split()))
    return line if len(line) <= MAX_SUMMARY_LENGTH else f"{line[: MAX_SUMMARY_LENGTH - 1]}…"


def _summarize_backup(document: Mapping[str, Any]) -> str:
    if document["point"] is None:
        return "there was nothing to back up"
    sources = document["point"]["sources"]
    failed = [source["name"] for source in sources if source["status"] != OK]
    text = f"recovery point {document['id']}, {len(sources)} sources"
    return text if document["complete"] else f"{text}; incomplete: {', '.join(failed)}"


def _summarize_verify(document: Mapping[str, Any]) -> str:
    items = document["checked"]
    failures = [f"{item['subject']}: {item['problems'][0]}" for item in items if item["problems"]]
    if failures:
        return f"{len(failures)} of {len(items)} failed; {'; '.join(failures)}"
    if refused := document.get("refused"):
        return "; ".join(f"{subject}: a restore will leave out {objects[0]}" for subject, objects in refused.items())
    if only_read := document.get("read_not_restored"):
        return f"{len(items)} checked; read, not restored: {', '.join(only_read)}"
    return f"{len(items)} checked, all passed"


def _summarize_copy(document: Mapping[str, Any]) -> str:
    sent = {name: sum(item["sent"] for item in result["items"]) for name, result in document["copies"].items()}
    return ", ".join(f"{name}: {format_size(size)} uploaded" for name, size in sent.items())


def _summarize_prune(document: Mapping[str, Any]) -> str:
    vaults = document["vaults"]
    return ", ".join(
        f"{name}: {len(vault['removed'])} points removed, {len(vault['kept'])} kept" for name, vault in vaults.items()
    )


def _summarize_harden(document: Mapping[str, Any]) -> str:
    patches = document["patches"]
    counts = Counter(patch["state"] for patch in patches)
    text = f"{len(patches)} patches and files: " + ", ".join(f"{count} {state}" for state, count in counts.items())
    failures = [
        f"{patch['object']} {patch['state']}" for patch in patches if patch["state"] not in {UNCHANGED, APPLIED}
    ]
    return f"{text}; {', '.join(failures)}" if failures else text


def _summarize_reap(document: Mapping[str, Any]) -> str:
    removed = sum(len(resources) for resources in document["reaped"].values())
    text = f"{removed} expired resources removed" if removed else "nothing has expired"
    failed = [f"{target}: {message}" for target, message in document["failed"].items()]
    return f"an expired rehearsal may remain on {'; '.join(failed)}" if failed else text


def _summarize_check(document: Mapping[str, Any]) -> str:
    checks = sorted(document["checks"], key=lambda check: check["severity"] != Severity.ERROR)
    return "; ".join(f"{check['subject']}: {check['message']}" for check in checks)


def _summarize_drills(document: Mapping[str, Any]) -> str:
    failures = [
        ": ".join((f"{drill['scenario']} {drill['outcome']}", *drill.get("reasons", ())[:1]))
        + (f", mostly {drill['cause']}" if drill.get("cause") else "")
        for drill in document["verdicts"]
        if drill["outcome"] != PASSED
    ]
    failures += [
        f"{drill['scenario']} not run: {drill['reason']}"
        for drill in document["not_run"]
        if drill.get("state") != SKIPPED
    ]
    drills = len(document["verdicts"]) + len(document["not_run"])
    text = f"suite {document['suite']}: {document['outcome']}, {drills} drills"
    return f"{text}; {'; '.join(failures)}" if failures else text


def _summarize_rehearsal(document: Mapping[str, Any]) -> str:
    text = f"restored {document['point']} in {document['rto_seconds']:.0f} s, mode {document['mode']}"
    if unverified := document.get("unverified"):
        return f"{text}; not verified: {', '.join(unverified)}"
    return text


_SUMMARIZERS: dict[str, Callable[[Mapping[str, Any]], str]] = {
    job_events.BACKUP: _summarize_backup,
    job_events.VERIFY: _summarize_verify,
    job_events.VERIFY_DEEP: _summarize_verify,
    job_events.COPY: _summarize_copy,
    job_events.COPY_WAL: _summarize_copy,
    job_events.PRUNE: _summarize_prune,
    job_events.HARDEN: _summarize_harden,
    job_events.REAP: _summarize_reap,
    job_events.CHECK: _summarize_check,
    job_events.NOTIFY: lambda document: document["sent"]["title"] if document["sent"] else "nothing new to report",
    job_events.DRILLS: _summarize_drills,
    job_events.REHEARSAL: _summarize_rehearsal,
}
