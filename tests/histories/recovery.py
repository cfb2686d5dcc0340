"""The owner in a disaster, who runs drkit and follows its hints until the cluster is healthy or no hint is left."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

from drkit_lab.k3s.standin.api_clients import NodeApiError
from tests.histories.applications import Application
from tests.histories.judge.command import Words
from tests.histories.judge.disks import Disks, count_job_runs, read_starts, read_values
from tests.histories.judge.recoveries import API, ROLL_BACK, Attempt, Outcome, RecoveryJudge, Write, live_writes
from tests.histories.judge.state import PRODUCTION
from tests.histories.owner import DEAD_ENDS, Owner
from tests.histories.rig.machines import Fault, Machine
from tests.histories.rig.wrong_diagnosis import falsify_diagnosis
from tests.histories.traffic import Traffic
from tests.support.waiting import until

_GATE = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/drkit-gate"
_HINTED_OPTION = re.compile(rf"--(?:old-is-dead|allow-data-loss|resume|node [a-z][\w-]*)|{ROLL_BACK}")
_STARTED_STEP = re.compile(r'"step": ?"([^"]+)", ?"status": ?"started"')
_SUCCESS = {0, 3}
_MAX_COMMANDS = 7
_MAX_WRONG_DIAGNOSES = 3
_RETURN_SECONDS = 30
_START_SECONDS = 60


@dataclass(frozen=True, kw_only=True)
class Interruption:
    """What happens once the journals show that a number of steps have started."""

    step: int
    kills: bool
    action: Callable[[], None] = lambda: None
    """Runs after the kill, or else while drkit goes on."""
    next_words: Words | None = None
    """The command after the kill, if the owner does not continue."""


class Recovery:
    def __init__(self, owner: Owner, applications: Mapping[str, Application], new_value: Callable[..., str]) -> None:
        self._owner = owner
        self._cluster = owner.cluster
        self._applications = applications
        self._new_value = new_value

        self.judge = RecoveryJudge(vaults=owner.judge.vaults, checked=owner.judge.checked)
        self.traffic = Traffic(
            cluster=self._cluster, applications=applications, new_value=new_value, acknowledge=self.judge.acknowledge
        )

        self.is_broken = False
        """Whether a disaster has struck, and no recovery has completed since."""
        self.failed: list[Machine] = []
        """The machines that have not come back."""
        self.replaced: list[Machine] = []
        """Those that the last recovery has taken out of the cluster."""
        self._earlier_members: list[Machine] = []

    def back_up(self) -> None:
        self._cluster.settle()
        self.judge.note_backup(self._live_writes(only_backed_up=True))

        status, output = self._owner.execute(Words(("backup",)))
        assert status == 0, output

    def begin_disaster(self) -> None:
        """Let the judge see the cluster while it is still healthy."""
        if not self.is_broken:
            self._cluster.settle()
            self._earlier_members = [*self._cluster.members.values()]

            machines = [machine.id for machine in self._earlier_members]
            self.judge.note_healthy_cluster(self._live_writes(), machines, self._openings())

        self.is_broken = True

    def fail(self, machine: Machine, fault: Fault) -> None:
        """Strike a machine, and return when Kubernetes has noticed."""
        self.begin_disaster()
        self._cluster.provider.strike(machine, fault)
        self.failed.append(machine)

        if fault is Fault.REINSTALLED:
            self.judge.note_erased_disk(machine.id)
        self.write_everywhere()

        until(lambda: machine not in self._ready_machines(), _START_SECONDS, every=0.5)

    def write_everywhere(self) -> None:
        for app in self._applications.values():
            self.traffic.write(app, self._cluster.provider.machines)

    def end_faults(self, *, waits: bool) -> None:
        """Let each machine come back that can.

        Args:
            waits: return only when each is a ready node again, unless drkit has removed it.
        """
        returning = [machine for machine in self.failed if machine.can_come_back]
        for machine in returning:
            self._owner.log(f"{machine.id} comes back")
            self._cluster.provider.end_fault(machine)
            self.failed.remove(machine)

        def has_rejoined(machine: Machine) -> bool:
            if not machine.answers or not self._cluster.locate():
                return not machine.answers
            return machine not in self._cluster.members.values() or machine in self._ready_machines()

        if waits:
            _wait_at_most(lambda: all(map(has_rejoined, returning)), _RETURN_SECONDS)

    def recover(self, words: Words, interruption: Interruption | None = None, wrong_diagnosis: str = "") -> None:
        """Run a command and those that follow from it, and have the result judged.

        Args:
            wrong_diagnosis: the seed of a random diagnosis for the first commands.
        """
        attempts: list[Attempt] = []
        is_complete = False
        draws = 0

        for _number in range(_MAX_COMMANDS):
            seed = f"{wrong_diagnosis}.{draws}" if wrong_diagnosis and draws < _MAX_WRONG_DIAGNOSES else ""
            attempt, was_interrupted = self._attempt(words, interruption, seed)
            attempts.append(attempt)

            if was_interrupted and interruption and interruption.kills:
                interruption.action()
                words = interruption.next_words or _resumed(words)
            elif attempt.status in _SUCCESS:
                is_complete = self._becomes_healthy()
                if is_complete or words.verb != "restore" or "--to" in words:
                    break
                words = Words(("restore",))
                draws = _MAX_WRONG_DIAGNOSES
            elif hinted := self._follow_hint(attempt, is_wrong=bool(seed)):
                words = hinted
            elif seed:
                draws += 1
            else:
                break

            if was_interrupted:
                interruption = None

        self._conclude(attempts, is_complete=is_complete)

    def _attempt(self, words: Words, interruption: Interruption | None, seed: str) -> tuple[Attempt, bool]:
        """Run one command, and return whether the interruption has happened too."""
        owner = self._owner
        has_api = self._cluster.locate()
        answering = {machine.id for machine in self._cluster.provider.machines if self._is_reachable(machine)}
        ready = {machine.id for machine in self._ready_machines() if machine.answers}

        # In a move, the API server that answers may be the new one, while the old cluster serves.
        is_one_cluster = has_api and "--to" not in words
        served = self._served() if is_one_cluster else self.traffic.serving(self._earlier_members)

        placement = {name: self.traffic.serving([machine]) for name, machine in self._cluster.members.items()}

        trigger = _StepTrigger(owner.home, interruption)
        prepare = partial(falsify_diagnosis, seed, owner.prepare_process) if seed else owner.prepare_process
        writing = self.traffic.writing() if self.is_broken else nullcontext()

        with writing, self.traffic.probing(served) as went_down, patch.object(owner, "prepare_process", prepare):
            status, output = self._ask_and_confirm(words, trigger)

        owner.judge.checked["commands with a random diagnosis"] += "the rig has drawn the diagnosis" in output
        owner.judge.checked["interrupted recoveries"] += trigger.has_fired

        attempt = Attempt(
            words=words,
            status=status,
            output=output,
            answering=frozenset(answering | ({API} if has_api else set())),
            ready=frozenset(ready),
            served=frozenset(served),
            went_down=frozenset(went_down),
            placement=placement,
        )
        return attempt, trigger.has_fired

    def _ask_and_confirm(self, words: Words, trigger: _StepTrigger) -> tuple[int, str]:
        """Return the exit status, and the output with the question. Only a repair prints that if it is confirmed."""
        asks_first = words.verb == "restore teardown" or ("--move" in words and "--resume" not in words)
        status, output = self._owner.execute(words, kill=trigger, confirms=not asks_first)

        if asks_first and status > 0 and "--confirm" in output:
            status, confirmed = self._owner.execute(words, kill=trigger)
            output += confirmed

        return status, output

    def _follow_hint(self, failed: Attempt, *, is_wrong: bool) -> Words | None:
        """Return the command with the first hinted option that it does not have yet, after doing what that requires."""
        _, _, hints = failed.output.rpartition("\nerror: ")
        options = [option.split() for option in _HINTED_OPTION.findall(hints)]
        new = [option for option in options if option[-1] not in failed.words]

        # A refusal of a random diagnosis names a node at random.
        option = next((option for option in new if not (is_wrong and "--node" in option)), None)
        if option is None or failed.words.verb != "restore":
            return None

        if "--old-is-dead" in option:
            for machine in self.failed:
                if machine.fault is Fault.CUT_OFF and machine.server.is_on:
                    self._owner.log(f"the owner powers off {machine.id}")
                    self._cluster.provider.power_off(machine)

        self._owner.judge.checked["followed hints"] += 1
        return _resumed(failed.words, always=True) if "--resume" in option else Words((*failed.words.words, *option))

    def _conclude(self, attempts: Sequence[Attempt], *, is_complete: bool) -> None:
        owner = self._owner
        owner.judge.checked[DEAD_ENDS] += not is_complete
        self.is_broken = not is_complete

        if is_complete:
            self._apply_missing_objects()
            _wait_at_most(lambda: self._served() >= self._applications.keys(), _START_SECONDS)

        if not is_complete or not self._served() >= self._applications.keys():
            self._log_cluster()

        members = [*self._cluster.members.values()] if is_complete else []
        self.replaced = [machine for machine in self._earlier_members if machine not in members]

        for machine in [machine for machine in self.failed if machine in members]:  # drkit has fixed these
            self.failed.remove(machine)
            machine.fault = None

        disks = [Disks(machine.server.disk, machine.server.data_disk) for machine in self._cluster.provider.machines]
        on_disks = [] if is_complete else [read_values(disk, owner.observer.programs) for disk in disks]
        outcome = Outcome(
            is_complete=is_complete,
            live=frozenset(write.value for write in (self._live_writes() if is_complete else ())),
            members=frozenset(machine.id for machine in members),
            down=frozenset(self._applications.keys() - self._served() if is_complete else ()),
            on_disks=frozenset().union(*on_disks),
            starts=[start for disk in disks for start in read_starts(disk)],
            job_runs=count_job_runs(disks),
            openings=frozenset(self._openings() if is_complete else ()),
        )
        owner.report(self.judge.judge(attempts, outcome, owner.config))

    def _log_cluster(self) -> None:
        if self._cluster.locate():
            listing = "k3s kubectl get nodes,pods,pvc --all-namespaces --output=wide --request-timeout=20s 2>&1 || true"
            self._owner.log(self._cluster.server.run(listing))

    def _apply_missing_objects(self) -> None:
        """Deploy again what a restored datastore does not have, as Git would."""
        api = self._cluster.api

        for app in self._applications.values():
            if api.get(f"/apis/apps/v1/namespaces/{app.name}/deployments/web") is None:
                self._owner.log(f"the owner applies {app.name} again")
                for path, item in app.objects(self._new_value(app.name)):
                    api.create(path, item)

    def _becomes_healthy(self) -> bool:
        """Return whether all nodes are ready. Wait for that only if k3s runs on each."""
        cluster = self._cluster
        if not cluster.locate() or not all(machine.runs_k3s for machine in cluster.members.values()):
            return False

        return _wait_at_most(lambda: len(self._ready_machines()) == len(cluster.members) > 0, _RETURN_SECONDS)

    def _ready_machines(self) -> list[Machine]:
        with suppress(NodeApiError):
            if self._cluster.locate():
                return [*self._cluster.ready_members()]

        return []

    def _is_reachable(self, machine: Machine) -> bool:
        is_only_off = machine.fault is Fault.OFF and machine.is_off_by_story
        return machine.answers or (is_only_off and self._cluster.provider.gives_drkit_power)

    def _served(self) -> set[str]:
        """Return the applications that have a running pod which the cluster knows, and does not delete."""
        pods = [pod["metadata"] for pod in self._cluster.list("/api/v1/pods?labelSelector=app=web")]
        known = {(pod["namespace"], pod["name"]) for pod in pods if "deletionTimestamp" not in pod}

        machines = [machine for machine in self._cluster.members.values() if machine.answers]
        running = {(namespace, name) for machine in machines for (namespace, _), name in machine.running_pods().items()}
        return {namespace for namespace, _name in known & running}

    def _live_writes(self, *, only_backed_up: bool = False) -> Iterator[Write]:
        observer = self._owner.observer
        observer.clusters[PRODUCTION] = self._cluster.api
        machines = {name: machine.id for name, machine in self._cluster.members.items()}

        return live_writes(observer.observe(), machines, only_backed_up=only_backed_up)

    def _openings(self) -> set[str]:
        ports = {f"{port} open to the internet" for port in self._cluster.provider.open_ports()}
        return ports | ({"its gate"} if self._cluster.api.get(_GATE) else set())


class _StepTrigger:
    """Watches the journals while a command runs. A call returns whether to kill the command."""

    def __init__(self, home: Path, interruption: Interruption | None) -> None:
        self._journals = home / ".local/state/drkit/restores"
        self._interruption = interruption
        self._earlier_steps = self._started_steps()
        self.has_fired = False

    def __call__(self) -> bool:
        interruption = self._interruption
        if interruption is None or self.has_fired:
            return False

        self.has_fired = len(self._started_steps() - self._earlier_steps) >= interruption.step
        if self.has_fired and not interruption.kills:
            interruption.action()

        return self.has_fired and interruption.kills

    def _started_steps(self) -> set[tuple[Path, str]]:
        journals = self._journals.glob("*/*.jsonl")
        return {(journal, step) for journal in journals for step in _STARTED_STEP.findall(journal.read_text())}


def _resumed(words: Words, *, always: bool = False) -> Words:
    """Return the command that continues an interrupted one. A repair needs no option, unless a hint names it."""
    needs_option = (always or "--to" in words) and "--resume" not in words
    kept = [word for word in words.words if not word.startswith("--mode=")]  # the interrupted plan has it

    return Words((*kept, "--resume")) if needs_option else words


def _wait_at_most(condition: Callable[[], object], seconds: float) -> bool:
    with suppress(AssertionError):
        until(condition, seconds, every=0.5)
        return True

    return False
