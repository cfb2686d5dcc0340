"""The recording of a demo, which ``make console`` shows after the cleanup.

It has copies of the vaults and of drkit's records, from which most pages are made as usual. The pages that need the
cluster or the scheduler get the answers that were recorded while those were still running.

``python -m drkit_lab.demo.recording record DIRECTORY`` stores these answers, in the demo's own environment.
``python -m drkit_lab.demo.recording show`` serves the console.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from drkit.availability.audit.history import read_audit_history
from drkit.common import process, state
from drkit.common.config_location import find_config
from drkit.common.errors import PreflightFailed, UsageError
from drkit.common.progress import PlainReporter
from drkit.common.values import from_document, to_document
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.pages.banners import ProbeCluster
from drkit.service.console.pages.jobs import ListJobs, ShowJobLog, StartJobs
from drkit.service.console.pages.plan import PlannedRestore, PlanRestore
from drkit.service.console.pages.reports import AuditAnswer, ShowAudit, ShowStatus
from drkit.service.console.request import ConsoleCall, ConsoleRequest, R
from drkit.service.console.worker import answer_requests
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit_lab.demo.runner import REPORT_DIRECTORY, StepFailed

DIRECTORY = REPORT_DIRECTORY / "demo"
HINT = "To see this run in the web console: make console"

_CONFIG = DIRECTORY / "drkit.yaml"
_ANSWERS = DIRECTORY / "answers"
_NO_CLUSTER = PreflightFailed(
    "this is the recording of a demo, so there is no cluster to ask", "to try this with a cluster: drkit lab shell"
)
_RECORDS = ("audits", "drills", "history", "rehearsals", "reports", "restores", "schedule", "verify")
"""The parts of drkit's state to keep. Records about vaults are left out, because the vaults get other addresses."""


@contextmanager
def recording_console(
    config_file: Path,
    state_home: Path,
    start: Callable[[list[str]], subprocess.Popen[bytes]],
    copy_vault: Callable[[str, Path], object],
) -> Iterator[None]:
    """Replace ``DIRECTORY`` with a new recording. The answers are recorded during the block, and the files after it.

    Args:
        state_home: the demo's ``XDG_STATE_HOME``.
        start: starts a program in the demo's environment.
        copy_vault: creates a directory with the repository at a vault's URL.
    """
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(mode=0o700, parents=True)
    _ANSWERS.mkdir()

    with start([sys.executable, "-P", "-m", __name__, "record", str(_ANSWERS)]) as recorder:
        yield
    if recorder.returncode != 0:
        raise StepFailed("the status could not be recorded for the console")

    for name in _RECORDS:
        records = state_home / "drkit" / name
        if records.exists():
            shutil.copytree(records, DIRECTORY / "state/drkit" / name)

    _keep_vaults(config_file, copy_vault)


def _keep_vaults(config_file: Path, copy_vault: Callable[[str, Path], object]) -> None:
    """Write a configuration that has only the copied vaults, so that it leads to nothing that the cleanup removes."""
    config = load_config(config_file)
    shutil.copy(str(config.signing_key.file), DIRECTORY / "signing.key")

    vaults: dict[str, Mapping[str, object]] = {}
    for name, vault in config.vaults.items():
        if name not in config.derived_vaults:
            copy_vault(vault.url, DIRECTORY / name)
            shutil.copy(str(vault.passphrase.file), DIRECTORY / f"{name}.passphrase")
            vaults[name] = {"url": name, "passphrase": {"file": f"{name}.passphrase"}}

    document = {"cluster": {"name": config.cluster.name}, "vaults": vaults}
    _CONFIG.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")


def _record_answers(directory: Path) -> None:
    call = ConsoleCall(file=find_config(None).resolve(), reporter=PlainReporter())

    def record(request: ConsoleRequest[R], **changes: object) -> R:
        answer = request.answer(call).replace(**changes)
        (directory / request.file_name).write_text(json.dumps(to_document(answer)), encoding="utf-8")
        return answer

    status = record(ShowStatus())
    record(ProbeCluster(), recorded_at=status.at)

    for job in record(ListJobs()).schedule.jobs:
        record(ShowJobLog(job=job.job))

    for name in filter(None, (application.undo for application in status.overview)):
        undo = PlanRestore(name=name)
        record(undo, command=_command_of(undo))


def _command_of(request: PlanRestore) -> str:
    """Return the command without the path of the demo's drkit.yaml, which the cleanup removes."""
    return shlex.join(["drkit", *request.arguments("", uses_undo=not request.target)])


class _RecordedMailbox(Mailbox):
    """A mailbox that answers from the recording what needs the cluster, and leaves the rest to the worker."""

    def __init__(self, config: Config) -> None:
        super().__init__(ConsoleDirectory.of(config))
        self._audits = read_audit_history(config.cluster.name)

    def waiting(self, classes_by_name: Mapping[str, type[ConsoleRequest[Any]]]) -> Iterator[ConsoleRequest[Any]]:
        for request in super().waiting(classes_by_name):
            recorded = _ANSWERS / request.file_name

            if recorded.exists():
                self.deliver(request, from_document(request.result_type(), json.loads(recorded.read_bytes())))
            elif isinstance(request, ShowAudit) and self._audits:
                self.deliver(request, AuditAnswer(history=self._audits))
            elif isinstance(request, PlanRestore):
                self._deliver_command(request)
            elif isinstance(request, ShowAudit | StartJobs):
                self.deliver_error(request, _NO_CLUSTER)
            else:
                yield request

    def _deliver_command(self, request: PlanRestore) -> None:
        try:
            self.deliver(request, PlannedRestore(command=_command_of(request), warnings=(_NO_CLUSTER.message,)))
        except UsageError as error:
            self.deliver_error(request, error)


def _show() -> None:
    """Run ``drkit web``, and take the place of its worker."""
    if not _CONFIG.exists():
        sys.exit("no demo has run yet: make demo")

    os.environ["XDG_STATE_HOME"] = str(DIRECTORY / "state")
    os.environ["XDG_CACHE_HOME"] = str(DIRECTORY / "cache")

    mailbox = _RecordedMailbox(load_config(_CONFIG))
    mailbox.create()
    call = ConsoleCall(file=_CONFIG, reporter=PlainReporter())

    def keep_answering() -> None:
        while True:
            answer_requests(mailbox, call)

    with state.open_directory(mailbox.directory.answers) as handle, suppress(KeyboardInterrupt):
        # While this lock is held, drkit web starts no worker. If it is taken, drkit web only prints another link.
        if state.try_lock(handle):
            threading.Thread(target=keep_answering, daemon=True).start()

        sys.exit(subprocess.call([*process.DRKIT_ARGV, "web", "--config", _CONFIG]))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["record", answers]:
            _record_answers(Path(answers))
        case ["show"]:
            _show()
        case _:
            sys.exit("usage: python -m drkit_lab.demo.recording record DIRECTORY | show")
