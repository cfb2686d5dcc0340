"""The findings of a verification. All are collected, so one damaged archive cannot hide another."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

from drkit.common.findings import Finding, Severity
from drkit.sources.interfaces.trial_restore import DAMAGE, try_restore


class FindingLog:
    """At least one finding for each *subject* that was checked, such as an archive or a descriptor."""

    def __init__(self) -> None:
        self.items: list[Finding] = []
        self.damaged_sources: set[str] = set()
        """The sources whose own backups have failed a check. A failure of a vault, descriptor or the WAL adds none."""

    @property
    def problems(self) -> list[str]:
        """The failures, each as ``SUBJECT: MESSAGE``."""
        return [f"{item.subject}: {item.message}" for item in self.items if item.is_failure]

    def add(self, subject: str, findings: Iterable[Finding], *, sources: Collection[str] = ()) -> None:
        """Record the findings about a subject. Without any, it is intact. A failure marks ``sources`` as damaged."""
        results = list(findings)
        if not results:
            results = [Finding(severity=Severity.OK, message="intact")]

        self.items += [finding.replace(subject=subject) for finding in results]
        if any(finding.is_failure for finding in results):
            self.damaged_sources.update(sources)

    def add_trial(self, subject: str, restore: Callable[[], Iterable[str]], stall_seconds: float) -> None:
        """Record the problems that a restore returns, or why it could not be tried: see ``try_restore``."""

        def find_problems() -> list[Finding]:
            return [Finding(message=text) for text in restore()]

        try:
            self.add(subject, try_restore(find_problems, stall_seconds))
        except DAMAGE as error:
            self.add(subject, [Finding(message=error.message)])

    @contextmanager
    def collect(self, subject: str, *, sources: Collection[str] = ()) -> Iterator[list[str]]:
        """Yield a list for the subject's problems and record it on exit, as ``add`` does.

        Errors that mean damage are recorded too. Other errors, such as an unreachable vault or a missing program,
        propagate, because they say nothing about the backup.
        """
        problems: list[str] = []
        try:
            yield problems
        except DAMAGE as error:
            problems.append(error.message)

        self.add(subject, (Finding(message=problem) for problem in problems), sources=sources)
