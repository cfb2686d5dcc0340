"""The findings of a verification. All are collected, so one damaged archive cannot hide another."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from drkit.common.findings import Finding, Severity
from drkit.interfaces.trial_restore import DAMAGE, try_restore


class FindingLog:
    """At least one finding for each subject that was checked."""

    def __init__(self) -> None:
        self.items: list[Finding] = []

    @property
    def problems(self) -> list[str]:
        """The failures, each as ``SUBJECT: MESSAGE``."""
        return [f"{item.subject}: {item.message}" for item in self.items if item.is_failure]

    def add(self, subject: str, findings: Iterable[Finding]) -> None:
        """Record the findings about a subject. Without any, it is intact."""
        results = list(findings)
        if not results:
            results = [Finding(severity=Severity.OK, message="intact")]

        self.items += [finding.replace(subject=subject) for finding in results]

    def add_trial(self, subject: str, restore: Callable[[], Iterable[str]], stall_seconds: float) -> None:
        """Record the problems that a restore returns, or why it could not be tried: see ``try_restore``."""

        def find_problems() -> list[Finding]:
            return [Finding(message=text) for text in restore()]

        try:
            self.add(subject, try_restore(find_problems, stall_seconds))
        except DAMAGE as error:
            self.add(subject, [Finding(message=error.message)])

    @contextmanager
    def collect(self, subject: str) -> Iterator[list[str]]:
        """Yield a list for the subject's problems and record it on exit.

        Errors that mean damage are recorded too. Other errors, such as an unreachable vault or a missing program,
        propagate, because they say nothing about the backup.
        """
        problems: list[str] = []
        try:
            yield problems
        except DAMAGE as error:
            problems.append(error.message)

        self.add(subject, (Finding(message=problem) for problem in problems))
