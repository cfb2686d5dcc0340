"""Building blocks of audit rules: rules, findings, fixes, and the workload helpers that rules share."""

from __future__ import annotations

import shlex
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from drkit.posture.settings import Settings
    from drkit.posture.snapshot import Snapshot

CNPG: Final = "postgresql.cnpg.io/v1"
CRITICAL, HIGH, MEDIUM, LOW = "critical", "high", "medium", "low"
SEVERITIES: Final = (CRITICAL, HIGH, MEDIUM, LOW)
"""Severities, worst first.

- critical: a single failure loses data or the cluster.
- high: a single failure causes an outage that lasts minutes or needs manual action.
- medium: an outage lasts longer than necessary.
- low: informational.
"""


@dataclass(frozen=True)
class Fix:
    """The remedy for a finding.

    Attributes:
        how: a one-sentence description.
        patch: an object for server-side apply, or keys of a configuration file.
        by: where the patch goes: ``apply``, or the configuration file of ``k3s`` or ``drkit``; empty without a patch.
        commands: shell commands. The user fills in placeholders in angle brackets.
    """

    how: str
    patch: Mapping[str, Any] = field(default_factory=dict)
    by: str = ""
    commands: tuple[str, ...] = ()


@dataclass(frozen=True)
class Finding:
    """A violation of a rule.

    Attributes:
        what: the subject, such as ``Deployment kube-system/coredns``.
        said: the problem in one sentence.
        seconds: the longest outage that a failure causes; None if it cannot be quantified.
        data: the data at risk, if any.
        lasting: whether the outage lasts until it is fixed manually.
    """

    what: str
    said: str
    fix: Fix
    seconds: float | None = None
    data: str = ""
    lasting: bool = False

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True)
class Seen:
    """The snapshot and the settings that rules evaluate."""

    snapshot: Snapshot
    settings: Settings


@dataclass(frozen=True)
class Rule:
    """An audit rule.

    Attributes:
        id: a stable identifier, in lower case with hyphens.
        runbook: repository path of the rule's runbook.
        needs: the optional snapshot parts that the rule requires; see ``drkit.posture.snapshot``.
    """

    id: str
    severity: str
    title: str
    runbook: str
    check: Callable[[Seen], Iterable[Finding]]
    needs: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {"id": self.id, "severity": self.severity, "title": self.title, "runbook": self.runbook}


def page(name: str) -> str:
    """Return the repository path of an audit runbook."""
    return f"runbooks/audit/{name}.md"


def command(*words: object) -> str:
    """Join arguments into a shell command, quoting them because names come from the cluster and the provider."""
    return shlex.join(str(arg) for arg in words)


def applied(api_version: str, kind: str, namespace: str, name: str, **rest: Any) -> dict[str, Any]:
    """Build a patch for server-side apply."""
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, **({"namespace": namespace} if namespace else {})},
        **rest,
    }
