"""From a command's result, through its JSON, to the line in the job's record."""

from __future__ import annotations

import json

import pytest

from drkit.availability.audit.harden import HardenReport
from drkit.availability.drill.report.suite import SkippedScenario, SuiteResult
from drkit.backup.browse.inspect_points import PublicDescriptor
from drkit.backup.copies.run import CopyReport, CopyResult
from drkit.backup.prune.run import PruneReport, PruneResult
from drkit.backup.run import BackupReport
from drkit.backup.verify.run import VerifyReport
from drkit.cli.common import error_as_json
from drkit.cluster.declared_patches import PatchResult
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity
from drkit.common.values import to_document
from drkit.restore.rehearsal.removal import StoppedRehearsals
from drkit.service.command_output import MAX_SUMMARY_LENGTH, CommandOutput, parse_output, summarize_run
from drkit.setup.checks.run import CheckReport
from drkit.vault.points.descriptor import SourceEntry
from tests.support.builders import NOON, failed
from tests.support.drill import example

INTACT = Finding(severity=Severity.OK, subject="p2", message="intact")


def printed(result: object) -> CommandOutput:
    return parse_output(json.dumps(to_document(result)).encode())


def verified(severity: Severity, message: str) -> VerifyReport:
    finding = Finding(severity=severity, subject="p1", message=message)
    return VerifyReport(deep=True, findings=[finding, INTACT], coverage={}, access_errors=[])


def backed_up(*sources: SourceEntry) -> BackupReport:
    complete = all(source.ok for source in sources)
    point = PublicDescriptor(
        id="p", cluster="shop", created=NOON, finished=NOON, sources=sources, versions={}, complete=complete
    )
    return BackupReport(id="p", complete=complete, point=point)


@pytest.mark.parametrize(
    ("result", "status", "expected"),
    [
        (verified(Severity.OK, ""), 0, "2 checked, all passed"),
        (verified(Severity.ERROR, "changed"), 13, "verification failed: 1 of 2 failed; p1: changed"),
        (verified(Severity.WARNING, "index i"), 3, "partial failure: p1: a restore will leave out index i"),
        (
            PruneReport(plan=False, vaults={"a": PruneResult(kept={"x": ""}, removed=[])}),
            0,
            "a: 0 backups removed, 1 kept, nothing to free",
        ),
        (
            HardenReport(
                cluster="shop",
                plan=False,
                drifted=1,
                patches=(PatchResult(0, "a", "unchanged"), PatchResult(1, "b", "conflict")),
            ),
            3,
            "partial failure: 2 patches and files: 1 unchanged, 1 conflict; b conflict",
        ),
        (StoppedRehearsals(reaped={"new": ()}), 0, "nothing has expired"),
        (
            StoppedRehearsals(reaped={}, failed={"new": "refused"}),
            1,
            "unexpected error: an expired rehearsal may remain on new: refused",
        ),
        (backed_up(), 0, "backup p"),
        (backed_up(failed("database/a")), 3, "partial failure: backup p; incomplete: database/a"),
        (CopyReport(copies={"s3": CopyResult(items=[], problems=[], errors=[])}), 0, "s3: 0 B uploaded"),
        (
            CheckReport.of([INTACT, Finding(subject="a", message="sold out")]),
            16,
            "preflight failed: a: sold out; p2: intact",
        ),
    ],
)
def test_result_is_summarized_in_one_line(result: object, status: int, expected: str) -> None:
    assert summarize_run(printed(result), status, "last words") == expected


@pytest.mark.parametrize(
    ("status", "stdout", "expected"),
    [
        (10, b'{"error": {"code": 10, "message": "no answer"}}', "no answer"),
        (-9, b"", "killed by signal 9: last words"),
        pytest.param(0, b"[" * 100_000, "done", id="deeply nested"),
        (1, b'{"id": ', "unexpected error: last words"),
        (10, b'{"error": {"message": "a\\u001b[2Jb\\nc"}}', "a\N{REPLACEMENT CHARACTER}[2Jb c"),
    ],
)
def test_any_output_is_summarized_in_one_line(status: int, stdout: bytes, expected: str) -> None:
    assert summarize_run(parse_output(stdout), status, "last words") == expected


def test_suite_without_drills_is_invalid() -> None:
    assert "suite nightly: invalid, 0 drills" in summarize_run(printed(SuiteResult(suite="nightly", verdicts=())), 22)


def test_failed_drill_summary_includes_the_first_reason() -> None:
    """The full report is hard to reach when the drill runs in a pod."""
    exceeded = example.exceeded().replace(scenario="b", reasons=("down for 9 s", "and more"), series=())
    refused = SkippedScenario(scenario="c", reason="not allowed")
    suite = SuiteResult(suite="nightly", verdicts=(example.passed(), exceeded), not_run=(refused,))

    line = summarize_run(printed(suite), 20)
    assert line.endswith("suite nightly: exceeded, 3 drills; b exceeded: down for 9 s; c not run: not allowed")


def test_summary_is_truncated() -> None:
    assert len(summarize_run(printed(error_as_json(DrkitError("x" * 1_000_000))), 1)) == MAX_SUMMARY_LENGTH


@pytest.mark.parametrize("transient", [True, False])
def test_scheduler_learns_whether_a_retry_can_help(transient: bool) -> None:
    error = DrkitError("cannot read the file caf\udce9", transient=transient)
    assert printed(error_as_json(error)).is_transient_failure is transient


def test_scheduler_learns_of_shrinkage() -> None:
    losses = (Finding(subject="shrinkage/databases/p", message="half of the rows are missing"),)
    assert printed(BackupReport(shrinkage=losses)).shrinkage == losses
