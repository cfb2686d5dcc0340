"""An audit as SARIF 2.1.0, which code hosts and editors show. Pure.

Source: OASIS, Static Analysis Results Interchange Format 2.1.0. Findings are about a cluster and no file: they carry
logical locations; the physical one is the runbook, which is what a host that needs one can show.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any, Final

from drkit import __version__
from drkit.posture.report.words import cost, ways
from drkit.posture.rules.rule import CRITICAL, HIGH, LOW, MEDIUM

if TYPE_CHECKING:
    from drkit.posture.audit import Audit
    from drkit.posture.rules.rule import Finding, Rule

_LEVELS: Final = {CRITICAL: "error", HIGH: "error", MEDIUM: "warning", LOW: "note"}
_SCORES: Final = {CRITICAL: "9.5", HIGH: "8.0", MEDIUM: "5.0", LOW: "2.0"}
"""GitHub's ``security-severity``: critical from 9, high from 7, medium from 4."""
_SCHEMA: Final = "https://json.schemastore.org/sarif-2.1.0.json"


def sarif(audit: Audit) -> dict[str, Any]:
    """Render an audit as SARIF 2.1.0 (OASIS Static Analysis Results Interchange Format).

    Findings concern a cluster, so they have logical locations. The runbook serves as the physical location for viewers
    that require one.
    """
    rules = [result.rule for result in audit.checked]
    indexes = {rule.id: index for index, rule in enumerate(rules)}
    return {
        "$schema": _SCHEMA,
        "version": "2.1.0",
        "runs": [
            {
                "tool": {"driver": {"name": "drkit audit", "version": __version__, "rules": [_rule(rule) for rule in rules]}},
                "automationDetails": {"id": f"drkit-audit/{audit.cluster}/"},
                "results": [_result(audit, rule, finding, indexes) for rule, finding in audit.findings()],
                "invocations": [
                    {
                        "executionSuccessful": True,
                        "toolExecutionNotifications": [
                            *(
                                {
                                    "level": "warning",
                                    "message": {"text": f"not checked: {result.unchecked}"},
                                    "associatedRule": {"id": result.rule.id, "index": indexes[result.rule.id]},
                                }
                                for result in audit.checked
                                if result.unchecked
                            ),
                            *({"level": "note", "message": {"text": note}} for note in audit.untold),
                        ],
                    }
                ],
            }
        ],
    }


def _rule(rule: Rule) -> dict[str, Any]:
    return {
        "id": rule.id,
        "shortDescription": {"text": rule.title},
        "help": {"text": f"See {rule.runbook}."},
        "defaultConfiguration": {"level": _LEVELS[rule.severity]},
        "properties": {"severity": rule.severity, "security-severity": _SCORES[rule.severity], "runbook": rule.runbook},
    }


def _result(audit: Audit, rule: Rule, finding: Finding, numbers: dict[str, int]) -> dict[str, Any]:
    impact = f" Impact: {cost(finding)}." if cost(finding) else ""
    fix_lines = "".join(f"\n{line}" for line in ways(finding.fix))
    # The fingerprint leaves out the message, whose numbers change between runs.
    fingerprint = hashlib.sha256(f"{audit.cluster}\0{rule.id}\0{finding.what}".encode()).hexdigest()
    return {
        "ruleId": rule.id,
        "ruleIndex": numbers[rule.id],
        "level": _LEVELS[rule.severity],
        "message": {"text": f"{finding.what}: {finding.said}.{impact} Fix: {finding.fix.how}.{fix_lines}"},
        "locations": [
            {
                "physicalLocation": {"artifactLocation": {"uri": rule.runbook}, "region": {"startLine": 1}},
                "logicalLocations": [{"fullyQualifiedName": finding.what, "kind": "resource"}],
            }
        ],
        "partialFingerprints": {"drkit/v1": fingerprint},
    }
