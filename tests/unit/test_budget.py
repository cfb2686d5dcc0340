"""The time that the tests may take, and the draws that keep long stories within it."""

import pytest

from tests.support.budget import MINUTES, estimate_minutes, find_problems
from tests.support.draws import draw
from tests.support.durations import Part, merge_run, read_run

STEPS = ["fence", "files", "join", "labels", "restart"]


def test_new_and_deleted_files_are_named():
    new, deleted = find_problems({Part("test_old.py", "quick", "parallel"): 1}, ["test_new.py"])

    assert "make durations FILES=test_new.py" in new
    assert "test_old.py no longer exists" in deleted


@pytest.mark.parametrize("stage", MINUTES)
def test_stage_may_fill_its_budget_but_not_exceed_it(stage):
    story = Part("test_story.py", stage, "serial")
    seconds = MINUTES[stage] * 60

    assert list(find_problems({story: seconds}, [story.file])) == []

    (problem,) = find_problems({story: seconds + 1}, [story.file])
    assert f"the stage {stage} takes" in problem


@pytest.mark.parametrize(
    ("lane", "seconds", "minutes"), [("serial", [60] * 6, 6), ("parallel", [60] * 6, 2), ("parallel", [300, 60], 5)]
)
def test_workers_share_the_files_but_cannot_split_one(lane, seconds, minutes):
    durations = {Part(f"test_{number}.py", "slow", lane): duration for number, duration in enumerate(seconds)}

    assert estimate_minutes(durations, "slow") == minutes


def test_repeated_test_counts_once(tmp_path):
    passed = tmp_path / "passed"
    passed.write_text("a.py::one\tslow\tserial\t9\na.py::one\tslow\tserial\t2\na.py::two\tslow\tserial\t3\n")

    assert read_run(passed) == {Part("a.py", "slow", "serial"): 5}


def test_run_replaces_only_what_it_could_have_timed():
    timed = Part("a.py", "slow", "serial")
    same_file = Part("a.py", "release", "serial")
    same_stage = Part("b.py", "slow", "serial")
    recorded = dict.fromkeys([timed, same_file, same_stage], 1)

    assert merge_run(recorded, {timed: 2}, has_whole_stages=True) == {timed: 2, same_file: 1}
    assert merge_run(recorded, {timed: 2}, has_whole_stages=False) == {timed: 2, same_stage: 1}


def test_one_commit_draws_the_same_steps_and_many_draw_all(monkeypatch):
    seen = set()

    for commit in range(30):
        monkeypatch.setenv("DRKIT_TEST_DRAW", str(commit))
        first, second = draw(STEPS)

        assert draw(STEPS) == [first, second]
        assert STEPS.index(first) < STEPS.index(second)
        seen |= {first, second}

    assert seen == set(STEPS)


def test_draw_can_be_turned_off(monkeypatch):
    monkeypatch.setenv("DRKIT_TEST_DRAW", "all")

    assert draw(STEPS) == STEPS
