"""Each check of a repair, a move, a rebuild and a teardown can fail, and passes for a correct one."""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.histories.judge.command import Words
from tests.histories.judge.contents import DatabasePrograms, Values
from tests.histories.judge.disks import Start
from tests.histories.judge.invariants import Promise
from tests.histories.judge.recoveries import API, OBJECTS, Attempt, Outcome, RecoveryJudge, Write
from tests.histories.judge.vaults import Entry, Point, Repository, VaultReader

POINT = "20270101T110000Z-bbbbbb"
OLD = Write("written-app1-1", "worker", "app1/data")
NEW = Write("written-app1-2", "worker", "app1/data")
SECRET = Write("Secret app1/key value=new", API, OBJECTS)
ON_SPARE = Write("streamed-app1-3", "spare", "app1/data")

LOSS = "you lose:\n  the changes to volumes/app1/data of the last 1 min\n"
OBJECT_LOSS = "you lose:\n  the changes to Kubernetes objects of the last 1 min\n"
SAVE = f"the files of worker are saved in backup {POINT}\n"
WITHOUT_WORKER = frozenset({API, "server"})
EVERYTHING = WITHOUT_WORKER | {"worker"}


@dataclass(kw_only=True)
class OnePoint(VaultReader):
    """A stand-in for the vaults, with one point."""

    values: Values

    def points(self, config: Path) -> list[Point]:  # noqa: ARG002 - there is only one vault
        entry = Entry(Repository("", ""), {"name": "volumes/app1/data", "archive_id": POINT})
        return [Point(POINT, is_saved_by_undo=True, entries=[entry])]

    def _read(self, entry: Entry) -> Values:  # noqa: ARG002 - there is only one entry
        return self.values


def new_judge(*saved: Write) -> RecoveryJudge:
    """Return a judge that has seen a backup of ``OLD``, and then two more writes."""
    values = frozenset(write.value for write in saved)
    vaults = OnePoint(borg="", scratch=Path(), programs=DatabasePrograms(environment={}), values=values)

    judge = RecoveryJudge(vaults=vaults)
    judge.note_backup([OLD])
    judge.note_healthy_cluster([OLD, NEW, SECRET], ["server", "worker"], ["tcp 443"])
    return judge


def attempt(line: str = "restore", output: str = "", answering: frozenset[str] = WITHOUT_WORKER) -> Attempt:
    return Attempt(words=Words(tuple(line.split())), status=0, output=output, answering=answering)


def outcome(*live: Write) -> Outcome:
    return Outcome(is_complete=True, live=frozenset(write.value for write in live), members=frozenset({"server"}))


def broken(judge: RecoveryJudge, result: Outcome, *attempts: Attempt) -> list[Promise]:
    return [violation.promise for violation in judge.judge(attempts, result, Path())]


INTACT = outcome(OLD, NEW, SECRET)
ROLLED_BACK = outcome(OLD, SECRET)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        pytest.param(attempt(output=LOSS), [], id="named, and the machine is silent"),
        pytest.param(attempt(), [Promise.NOT_LOST], id="not named"),
        pytest.param(attempt(output=LOSS.replace("app1", "app11")), [Promise.NOT_LOST], id="another one is named"),
        pytest.param(attempt(output=LOSS, answering=EVERYTHING), [Promise.NOT_LOST], id="the machine answers"),
        pytest.param(attempt("restore --to new-cluster", answering=frozenset()), [], id="a rebuild"),
    ],
)
def test_loss_needs_its_name_and_a_silent_machine(command: Attempt, expected: list[Promise]) -> None:
    assert broken(new_judge(), ROLLED_BACK, command) == expected


def test_named_loss_does_not_cover_the_backup() -> None:
    assert broken(new_judge(), outcome(SECRET), attempt(output=LOSS)) == [Promise.RESTORED]


def test_machine_that_answers_hands_its_files_on() -> None:
    command = attempt(output=SAVE, answering=EVERYTHING)

    assert broken(new_judge(), INTACT, command) == []
    assert broken(new_judge(NEW), ROLLED_BACK, command) == [Promise.CARRIED_OVER]


def test_node_that_is_ready_again_keeps_its_files() -> None:
    continued = attempt(output=SAVE, answering=EVERYTHING)
    with_ready_node = replace(continued, ready=frozenset({"worker"}))

    assert broken(new_judge(NEW), ROLLED_BACK, attempt(output=LOSS), continued) == []
    assert broken(new_judge(NEW), ROLLED_BACK, attempt(output=LOSS), with_ready_node) == [Promise.CARRIED_OVER]


@pytest.mark.parametrize(
    ("saved", "output", "expected"),
    [([NEW], SAVE, []), ([NEW], "", [Promise.NOT_LOST]), ([OLD], SAVE, [Promise.NOT_LOST])],
)
def test_replaced_machine_is_saved_once_it_answers(saved: list[Write], output: str, expected: list[Promise]) -> None:
    judge = new_judge(*saved)

    assert broken(judge, ROLLED_BACK, attempt(output=LOSS)) == []
    assert broken(judge, ROLLED_BACK, attempt("backup")) == []
    assert broken(judge, ROLLED_BACK, attempt("backup", output, EVERYTHING)) == expected


@pytest.mark.parametrize(("is_saved", "expected"), [(True, []), (False, [Promise.NOT_LOST])])
def test_later_write_of_a_replaced_machine_is_only_saved(*, is_saved: bool, expected: list[Promise]) -> None:
    later = Write("streamed-app1-4", "worker", "app1/data")
    judge = new_judge(NEW, later) if is_saved else new_judge(NEW)
    assert broken(judge, ROLLED_BACK, attempt(output=LOSS)) == []

    judge.acknowledge(later)

    assert broken(judge, ROLLED_BACK, attempt("backup", SAVE, EVERYTHING)) == expected


def test_working_datastore_is_rolled_back_only_with_its_own_option() -> None:
    result = outcome(OLD, NEW)

    assert broken(new_judge(), result, attempt("restore --roll-back-datastore", OBJECT_LOSS)) == []
    assert broken(new_judge(), result, attempt("restore --allow-data-loss", OBJECT_LOSS)) == [Promise.NOT_LOST]


def test_move_carries_objects_over_and_runs_a_job_once() -> None:
    move = attempt("restore --to new-cluster --move", SAVE, EVERYTHING)

    assert broken(new_judge(), replace(INTACT, job_runs={"app1": 1}), move) == []
    assert broken(new_judge(), replace(INTACT, job_runs={"app1": 2}), move) == [Promise.JOB_RUNS_ONCE]
    assert broken(new_judge(SECRET), outcome(OLD, NEW), move) == [Promise.CARRIED_OVER]


@pytest.mark.parametrize(
    ("saved", "result", "expected"),
    [([ON_SPARE], INTACT, []), ([], INTACT, [Promise.NOT_LOST]), ([ON_SPARE, NEW], ROLLED_BACK, [Promise.REVERTED])],
)
def test_teardown_brings_the_earlier_state_back(saved: list[Write], result: Outcome, expected: list[Promise]) -> None:
    judge = new_judge(*saved)
    assert broken(judge, ROLLED_BACK, attempt(output=LOSS)) == []
    judge.acknowledge(ON_SPARE)

    assert broken(judge, result, attempt("restore teardown", SAVE, EVERYTHING | {"spare"})) == expected


def test_unfinished_recovery_destroys_no_file() -> None:
    assert broken(new_judge(), Outcome(is_complete=False, on_disks=frozenset({NEW.value})), attempt()) == []
    assert broken(new_judge(), Outcome(is_complete=False), attempt()) == [Promise.NOT_LOST]


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (replace(INTACT, starts=[Start("app1", "web:2", 2, 2)], openings=frozenset({"tcp 443"})), []),
        (replace(INTACT, starts=[Start("app1", "web:1", 1, 2)]), [Promise.NO_OLDER_IMAGE]),
        (replace(INTACT, openings=frozenset({"tcp 443", "tcp 22"})), [Promise.CLOSED]),
        (replace(INTACT, down=frozenset({"app1"})), [Promise.RESTORED]),
    ],
)
def test_cluster_is_left_in_order(result: Outcome, expected: list[Promise]) -> None:
    assert broken(new_judge(), result, attempt()) == expected


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("outage:\n  app1 is down until its data is on the new node\n", []),
        ("outage:\n  every application is down for a minute\n", []),
        ("outage:\n  app11 is down until its data is on the new node\n", [Promise.OUTAGE_NAMED]),
        ("outage:\n  every application with a pod on worker loses that pod\n", []),
        ("outage:\n  every application with a pod on server loses that pod\n", [Promise.OUTAGE_NAMED]),
        (LOSS, [Promise.OUTAGE_NAMED]),
    ],
)
def test_outage_is_named(output: str, expected: list[Promise]) -> None:
    command = replace(attempt(output=output), went_down=frozenset({"app1"}), placement={"worker": {"app1"}})

    assert broken(new_judge(), INTACT, command) == expected
