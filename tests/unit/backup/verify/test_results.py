"""Problems found by a verification are recorded until a later one clears them."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.backup.verify.known_problems import known_problems, merge_known_problems, update_known_problems
from drkit.common.clock import format_timestamp, parse_timestamp
from drkit.common.findings import Finding, Severity

OLD = parse_timestamp("2026-03-01T03:00:00Z")
NOW = parse_timestamp("2026-03-02T03:00:00Z")
SHOP = Finding(subject="database/shop", message="the dump ends early")
INTACT_VAULT = Finding(severity=Severity.OK, subject="vault databases", message="intact")
VAULT = Finding(subject="vault databases", message="is damaged")


def test_problem_persists_until_the_same_check_passes() -> None:
    """A repository check cannot clear a problem that only a restore detects."""
    problems = merge_known_problems({}, [SHOP, VAULT], OLD, deep=True)
    assert problems == {
        "database/shop": Finding(
            code="deep-verification",
            subject="database/shop",
            message=f"the dump ends early (found {format_timestamp(OLD)})",
        ),
        "vault databases": Finding(
            code="deep-verification", subject="vault databases", message=f"is damaged (found {format_timestamp(OLD)})"
        ),
    }

    shallow = merge_known_problems(problems, [INTACT_VAULT], NOW, deep=False)
    assert shallow.keys() == {"database/shop"}

    assert (
        merge_known_problems(
            shallow,
            [INTACT_VAULT, Finding(severity=Severity.OK, subject="database/shop", message="intact")],
            NOW,
            deep=True,
        )
        == {}
    )


def test_verifying_all_points_clears_problems_of_pruned_points() -> None:
    problems = merge_known_problems({}, [VAULT, SHOP], OLD, deep=False, point="P")
    assert problems.keys() == {"P vault databases", "P database/shop"}
    assert merge_known_problems(problems, [INTACT_VAULT], NOW, deep=False, point="Q") == problems
    assert merge_known_problems(problems, [INTACT_VAULT], NOW, deep=False) == {}


def test_problems_are_stored_per_cluster_and_corrupt_files_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    update_known_problems("docfast", [], OLD, deep=True)
    assert not list(tmp_path.rglob("*.json"))
    problems = merge_known_problems({}, [SHOP], OLD, deep=True)
    update_known_problems("docfast", [SHOP], OLD, deep=True)
    assert (known_problems("docfast").read(), known_problems("other").read()) == (problems, {})
    next(tmp_path.rglob("*.json")).write_text('{"database/shop": []}')
    assert known_problems("docfast").has_lost_content()
