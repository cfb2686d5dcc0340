"""The promises that hold for every kind of source. A new kind needs an example in ``tests/support/every_kind.py``."""

from __future__ import annotations

import errno
import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Self

import pytest

from drkit.backup.browse.inspect_points import show_point
from drkit.backup.descriptor_budget import MAX_DETAILS_BYTES
from drkit.backup.transfer_sources import start_transfers
from drkit.backup.verify.run import VerifyReport, VerifyRequest, verify
from drkit.cli.restore_options import parse_taken
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, LossNotAccepted, PreflightFailed, RestoreFailed, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import PlainReporter
from drkit.common.stall_timer import current_timer, is_watched
from drkit.config.command_section import VerifyConfig
from drkit.restore.engine.report import PlanPreview
from drkit.restore.run import preview_restore, restore, resume
from drkit.service.status.model import ACCEPTABLE
from drkit.service.status.run import read_status
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.kinds import KINDS, discover_kind
from drkit.steps.request import RestoreRequest
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.postgres import LabPostgres
from tests.support.every_kind import KIND_NAMES, NEIGHBOR, EveryKind, every_kind
from tests.support.stages import not_applicable, variants

FAULTS = {
    "open": "no progress",
    "stream": "no progress",
    "finish": "no progress",
    "close": "",
    "crash": "ZeroDivisionError",
    "message": "\\ud800",
    "huge": "its metadata takes",
    "text": "its metadata is malformed",
    "type": "its metadata is malformed",
}
"""Each fault, and a part of the error that it causes."""


VERIFY_FAULTS: dict[str, Exception | None] = {
    "no progress": None,
    "is not installed": PreflightFailed("its server is not installed", "install it"),
    "No space left": VerificationFailed("cannot be restored: No space left on device"),
    "Read-only": OSError(errno.EROFS, os.strerror(errno.EROFS)),
    "ZeroDivisionError": ZeroDivisionError(),
}
"""A part of each reason for "read, not restored", and its cause. None is a program that hangs."""


def shorten_deadline() -> None:
    """Spare the test the wait. Healthy work keeps the default, which no busy machine exceeds."""
    assert is_watched()
    current_timer().seconds = 0.1


def hang(*_: object) -> None:
    shorten_deadline()
    process.run(["sleep", "600"], deadline=600)


class FaultySource:
    """A real source with one of ``FAULTS``."""

    def __init__(self, source: Source, fault: str) -> None:
        self._source = source
        self._fault = fault
        self.name = f"{source.kind}/{fault}"
        self.kind = source.kind
        self.vaults = source.vaults
        self.file_name = source.file_name

    def _hang_in(self, phase: str) -> None:
        if self._fault == phase:
            hang()

    @contextmanager
    def open(self) -> Iterator[Self]:
        self._hang_in("open")
        if self._fault in {"crash", "message"}:
            raise ZeroDivisionError if self._fault == "crash" else ConfigurationError("\ud800" * 10**6)
        self._silent, writer = os.pipe()
        with os.fdopen(self._silent), os.fdopen(writer), self._source.open() as self._stream:
            yield self
        self._hang_in("close")

    def fileno(self) -> int:
        if self._fault != "stream":
            return self._stream.fileno()
        shorten_deadline()
        return self._silent

    def finish(self) -> None:
        self._stream.finish()
        self._hang_in("finish")

    def details(self) -> dict[str, Any]:
        hostile = {"huge": ["\1" * (MAX_DETAILS_BYTES // 6)], "text": ["\ud800"], "type": 7}
        return {**self._stream.details(), "warnings": hostile.get(self._fault, [])}


def verify_deeply(world: EveryKind) -> tuple[VerifyReport, set[str], dict[str, Finding]]:
    """Return the report, and from ``status`` the sources that have passed and the findings by subject."""
    report = verify(world.site, VerifyRequest(point="latest", deep=True), PlainReporter())
    status, _ = read_status(world.site, PlainReporter())
    verified = {source.source for source in status.sources if source.read_at}
    return report, verified, {finding.subject: finding for finding in status.findings}


@contextmanager
def failing_verification(kind: str, name: str, fault: Exception | None) -> Iterator[None]:
    healthy = KINDS[kind].verify

    def verify_source(call: VerifyCall) -> object:
        if call.entry.name == name:
            if fault:
                raise fault
            hang()
        return healthy(call)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KINDS[kind], "verify", verify_source)
        yield


def preview(world: EveryKind, **options: Any) -> PlanPreview:
    return preview_restore(world.site, RestoreRequest(target="new", **options), PlainReporter())


def require_refusal(world: EveryKind) -> LossNotAccepted:
    """Return the refusal on which ``status``, ``--plan`` and the restore agree."""
    (planned,) = preview(world).refusals
    with pytest.raises(LossNotAccepted) as refused:
        restore(world.site, RestoreRequest(target="new"), pytest.fail, PlainReporter())
    assert (planned.message, planned.hint) == (refused.value.message, refused.value.hint)
    status, _ = read_status(world.site, PlainReporter())
    reasons = "; ".join(planned.message.splitlines())
    refusals = [finding.message.partition("; it would also need manual steps: ")[0] for finding in status.findings]
    assert f"a restore to new would be refused: {reasons}" in refusals
    assert not preview(world, allow_data_loss=True).refusals
    return refused.value


@pytest.mark.parametrize("kind", variants(KIND_NAMES, main=["manifests", "database", "volumes", "notes"]))
class SourceKindSuite:
    @pytest.fixture
    def world(
        self, tmp_path: Path, postgres: LabPostgres, database: Callable[..., str], absent_database: Callable[..., str]
    ) -> Iterator[EveryKind]:
        with every_kind(tmp_path, postgres, database(), absent_database()) as created:
            yield created

    @pytest.fixture
    def name(self, world: EveryKind, kind: str) -> str:
        assert kind in world.examples, f"the kind {kind} has no example"
        return world.examples[kind].source

    # Promise 1: one source cannot hurt another.

    def test_faulty_source_costs_only_itself(self, world: EveryKind, name: str, kind: str) -> None:
        healthy = world.sources(name, NEIGHBOR)
        with start_transfers(world.site, healthy, SystemClock(), PlainReporter()) as transfers:
            transfers.wait(None)
        healthy = [transfers.results().get((source.name, source.vaults[0]), source) for source in healthy]
        world.back_up([*(FaultySource(healthy[0], fault) for fault in FAULTS), *healthy])
        entries = {entry.name: entry for entry in show_point(world.site, "latest").sources}
        assert {name for name, entry in entries.items() if entry.ok} == {name, NEIGHBOR, f"{kind}/close"}
        for fault, error in FAULTS.items():
            assert error in entries[f"{kind}/{fault}"].error

    def test_faulty_discovery_costs_only_its_kind(
        self, world: EveryKind, name: str, kind: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (source,) = world.sources(name)
        own = {found.name for found in discover_kind(KINDS[kind], world.discovery)}
        others = {found.name for found in world.sources()} - own
        faults: list[tuple[Any, str]] = [
            (hang, kind),
            (int, kind),
            (lambda _: [FaultySource(source, "\ud800")], f"{kind}/\\ud800"),
        ]
        for discover, failed in faults:
            monkeypatch.setattr(
                "drkit.sources.kinds.discover_kind",
                lambda asked, call, faulty=discover: faulty(call) if asked.name == kind else discover_kind(asked, call),
            )
            assert {found.name for found in world.sources()} == {*others, failed}

    def test_load_that_hangs_can_be_given_up(
        self, world: EveryKind, name: str, kind: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        if KINDS[kind].restorer.needs_rebuild or KINDS[kind].restorer.rebuilds:
            not_applicable("there is no cluster without it")

        (entry,) = (
            entry for entry in world.back_up(world.sources(name, NEIGHBOR)).descriptor.sources if entry.name == name
        )
        read = world.vaults[entry.vault].open
        monkeypatch.setattr(
            world.vaults[entry.vault],
            "open",
            lambda archive, path="": (hang if path == entry.path else read)(archive, path),
        )
        if entry.linked:
            monkeypatch.setattr(world.vaults[entry.vault], "linked", hang)
        world.neighbor.unlink()

        request = RestoreRequest(target="new" if KINDS[kind].needs_cluster else "spare")
        with pytest.raises(RestoreFailed, match="no progress") as stopped:
            restore(world.site, request.replace(only=(name, NEIGHBOR), no_save=True), print, PlainReporter())
        assert world.neighbor.read_text() == "content\n"
        assert "--resume --allow-data-loss" in stopped.value.hint

        report = resume(world.site, request.replace(allow_data_loss=True), print, PlainReporter())
        assert report.finished
        (given_up,) = report.partial
        assert name.removeprefix("globals/") in given_up.what  # users know that kind as "roles"

    # Promise 2: verified means restored.

    def test_source_is_safe_only_once_it_was_restored(self, world: EveryKind, name: str, kind: str) -> None:
        world.back_up(world.sources(name, NEIGHBOR))

        for reason, fault in VERIFY_FAULTS.items():
            with failing_verification(kind, name, fault):
                report, verified, findings = verify_deeply(world)
            assert isinstance(report.error, PreflightFailed)
            assert (report.failures, report.verified, verified) == ([], False, {NEIGHBOR})
            assert f"{name} was read, not restored" in report.error.message
            assert reason in report.error.message
            risk = findings[f"deep-verification/{name}"]
            assert (risk.severity, risk.message) == (Severity.ERROR, report.error.message)
            assert risk.hint.endswith(report.error.hint)
            assert " ".join(shlex.split(risk.hint, comments=True)) in {"drkit setup check", "drkit verify --deep"}

        report, verified, findings = verify_deeply(world)
        assert (report.verified, verified) == (True, {name, NEIGHBOR})
        assert not [subject for subject in findings if "verification" in subject]

    def test_backup_that_does_not_load_costs_only_itself(self, world: EveryKind, name: str, kind: str) -> None:
        world.back_up(world.sources(name, NEIGHBOR))
        with failing_verification(kind, name, VerificationFailed("rows are missing")):
            report, verified, findings = verify_deeply(world)
        assert ([failure.subject for failure in report.failures], verified) == ([name], {NEIGHBOR})
        assert any(item.is_failure and f"{name}: rows are missing" in item.message for item in findings.values())

    def test_skipped_restore_is_noted_and_never_called_verified(self, world: EveryKind, name: str) -> None:
        world.site = replace(
            world.site, config=world.site.config.model_copy(update={"verify": VerifyConfig(skip_restore=[name])})
        )
        world.back_up(world.sources(name, NEIGHBOR))
        report, verified, findings = verify_deeply(world)
        assert (report.error, list(report.read_not_restored), verified) == (None, [name], {NEIGHBOR})
        assert [finding.code for subject, finding in findings.items() if "verification" in subject] == [ACCEPTABLE]

    # Promises 4 and 5: no less than possible without asking, and all commands agree on that.

    def test_shrunken_backup_is_not_restored_without_asking(self, world: EveryKind, name: str, kind: str) -> None:
        empty = world.examples[kind].empty
        if empty is None:
            assert not KINDS[kind].measure(SourceEntry(name=name, kind=kind, vault="", status="ok"))
            not_applicable("the kind has no content to count")
        good = world.back_up().descriptor.id
        empty()
        newest = world.back_up().descriptor.id
        refusal = require_refusal(world)
        assert f"{name} shrank" in refusal.message
        followed = preview(world, take=parse_taken(shlex.split(refusal.hint.splitlines()[0])[-1:]))
        assert (followed.refusals, followed.point_of(name), followed.point_of(NEIGHBOR)) == ((), good, newest)

    def test_older_backup_is_not_restored_without_asking(self, world: EveryKind, name: str) -> None:
        world.back_up()
        assert not preview(world).refusals
        with pytest.raises(PreflightFailed, match="is in the future"):
            preview(world, only=(name,), at=datetime.now(UTC) + timedelta(hours=1))
        newer = world.back_up(world.sources(name)).descriptor
        world.vaults[newer.sources[0].vault].delete([newer.sources[0].archive])
        assert f"({newer.id}) is missing" in require_refusal(world).message
