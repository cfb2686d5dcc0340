"""Problems found by a verification are recorded until a later one clears them."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.backup.verify_results import (
    KnownProblem,
    VerifyResult,
    merge_known_problems,
    read_known_problems,
    write_known_problems,
)

OLD, NOW = "2026-03-01T03:00:00Z", "2026-03-02T03:00:00Z"
SHOP = VerifyResult("database/shop", ("the dump ends early",))
VAULT = VerifyResult("vault databases", ("is damaged",))


def test_problem_persists_until_the_same_check_passes() -> None:
    """A repository check cannot clear a problem that only a restore detects."""
    problems = merge_known_problems({}, [SHOP, VAULT], OLD, deep=True)
    assert problems == {
        "database/shop": KnownProblem("the dump ends early", OLD, deep=True),
        "vault databases": KnownProblem("is damaged", OLD, deep=True),
    }
    shallow = merge_known_problems(problems, [VerifyResult("vault databases")], NOW, deep=False)
    assert shallow.keys() == {"database/shop"}
    assert (
        merge_known_problems(shallow, [VerifyResult("vault databases"), VerifyResult("database/shop")], NOW, deep=True)
        == {}
    )


def test_verifying_all_points_clears_problems_of_pruned_points() -> None:
    problems = merge_known_problems({}, [VAULT, SHOP], OLD, deep=False, point="P")
    assert problems.keys() == {"P vault databases", "P database/shop"}
    assert merge_known_problems(problems, [VerifyResult("vault databases")], NOW, deep=False, point="Q") == problems
    assert merge_known_problems(problems, [VerifyResult("vault databases")], NOW, deep=False) == {}


def test_problems_are_stored_per_cluster_and_corrupt_files_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    write_known_problems("docfast", {})
    assert not list(tmp_path.rglob("*.json"))
    problems = merge_known_problems({}, [SHOP], OLD, deep=True)
    write_known_problems("docfast", problems)
    assert (read_known_problems("docfast"), read_known_problems("other")) == (problems, {})
    next(tmp_path.rglob("*.json")).write_text('{"database/shop": []}')
    assert read_known_problems("docfast") == {}
