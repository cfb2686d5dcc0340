"""Deep verification of a preset's dump: load it into a scratch server with the preset's own script, and count again.

A preset is the shell script for one kind of database. A scratch server is a temporary database server on this machine.
The dump is untrusted. So the scratch server can connect to nothing, and its clients have a sandbox of their own.

A failure has one of two meanings. ``VerificationFailed`` blames the dump. ``PreflightFailed`` blames this machine, for
example for a missing plugin or too little memory, and leaves open whether the dump is intact.
"""

from __future__ import annotations

import re
import stat
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from drkit.common import process
from drkit.common.errors import CannotRestoreHere, DrkitError, PreflightFailed, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.sandbox import scratch_space
from drkit.common.streams import PipeReader, TeeReader
from drkit.common.text_format import first_lines, join_truncated
from drkit.common.waiting import poll
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_readers import read_dump
from drkit.sources.commands.output import public_command_output
from drkit.sources.commands.presets import find_preset
from drkit.sources.commands.scratch_programs import ScratchCommand, ScratchPrograms, find_programs
from drkit.sources.commands.script_report import ScriptReport, compare_counts
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.vault.points.archive_reader import stream_archive

_SOCKET = "s.sock"
_READY = re.compile(r"ready for connections|Waiting for connections|[Rr]eady to accept")
"""What the database servers log once they accept clients."""
_DAMAGED_SNAPSHOT = re.compile(r"RDB CRC error|Short read|Internal error in RDB|Wrong signature")
_UNLIKE_THE_ORIGINAL = re.compile(r"ERROR (?:1126|1128|1273|1286|1298|1524|3185) |module data|RDB format version")
"""The errors for a plugin, module, collation, time zone or keyring that only the original may have."""
_COULD_NOT_RUN = frozenset({125, 126, 127, 132, 137})
"""Exit statuses: Docker failed (125), no usable program (126, 127), wrong processor (132), out of memory (137)."""
_ELSEWHERE_HINT = "test it in a rehearsal, then list it under verify.skip_restore in drkit.yaml"
_MAX_SHOWN = 20
_MAX_REPORT_BYTES = 256 * 1024


def verify_command_dump(call: VerifyCall) -> list[Finding]:
    """Restore a dump, and return the missing records and the refused items. Raises as ``SourceKind.verify`` does."""
    details = CommandDetails.of(call.entry)
    preset = find_preset(details.settings.preset)
    if preset.is_custom:
        raise CannotRestoreHere(
            "drkit has no scratch server for your own commands",
            f"test it with drkit restore --only {call.entry.name} --to TARGET,"
            " then list it under verify.skip_restore in drkit.yaml",
        )

    programs = find_programs(details, call.reporter)
    parent = scratch_space.find_scratch_directory(call.config.staging, programs.user)

    with scratch_space.scratch_workspace(parent) as root:
        scratch_space.require_room(parent, 2 * call.entry.size)  # for the dump, and for the loaded data

        log_path = root / scratch_space.LOG
        log_path.touch(mode=0o600)
        with log_path.open("ab") as log:
            report, counts = _ScratchLoad(call, programs, root, log).run()

        refused = report.texts("refused")
        lost, expired = compare_counts(details.counts, counts, preset.unit, exact=preset.exact)
        if lost or refused:
            scratch_space.require_no_shortage(root)  # the dump is not to blame for a shortage on this machine

    for text in (*report.texts("warning"), *first_lines(expired, _MAX_SHOWN)):
        call.reporter.note(f"{call.entry.name}: {text}")
    return _judge(call, refused, lost)


def _judge(call: VerifyCall, refused: list[str], lost: list[str]) -> list[Finding]:
    """Return the findings for lost records and refused items, except for those that a scratch server cannot test."""
    untested = [item for item in refused if _UNLIKE_THE_ORIGINAL.search(item)]
    other_refused = [item for item in refused if item not in untested]

    # The other problems may only follow from the untested items, such as a table that needs a missing plugin.
    if untested and (lost or other_refused):
        raise PreflightFailed(f"a scratch server cannot test {join_truncated(untested, 3)}", _ELSEWHERE_HINT)

    for item in untested:
        call.reporter.warn(f"{call.entry.name}: a scratch server cannot test {item}")

    findings = [Finding(message=text) for text in first_lines(lost, _MAX_SHOWN)]
    findings += [Finding(severity=Severity.WARNING, message=item) for item in other_refused]
    return findings


class _ScratchLoad:
    """One load in the workspace ``root``. The scratch server and its clients each write only to their own directory."""

    def __init__(self, call: VerifyCall, programs: ScratchPrograms, root: Path, log: IO[bytes]) -> None:
        self._call = call
        self._programs = programs
        self._root = root
        self._log = log

        self._details = CommandDetails.of(call.entry)
        self._preset = find_preset(self._details.settings.preset)

        directories = scratch_space.make_directories(root, programs.user)
        self._server_directory = directories.server
        self._socket_directory = directories.sockets
        self._client_directory = directories.dumps
        self._dump = self._client_directory / "dump"

    def run(self) -> tuple[ScriptReport, Mapping[str, int]]:
        """Return the report of the load, and the records by table after it."""
        with self._dump.open("xb") as file:
            stream_archive(self._call.vault, self._call.entry, file.write, self._call.task)
        self._programs = self._programs.prepare(self._root, self._dump)

        with self._serve():
            return self._load(), self._count()

    @contextmanager
    def _serve(self) -> Iterator[None]:
        """Run a scratch server that accepts clients until the block ends."""
        argv = self._command("serve", socket_directory=self._server_directory)
        command = ScratchCommand(argv=argv, write=self._server_directory, read=self._client_directory)

        with self._programs.start(command, stdout=self._log, log=self._log) as server:
            self._wait(lambda: server.poll() is not None or _READY.search(self._read_log()))
            if server.returncode is not None:
                raise self._start_error()
            self._move_socket()

            try:
                yield
            except VerificationFailed as error:
                # A client also fails if the scratch server was killed, which is not the fault of the dump.
                exit_status = poll(server.poll, seconds=1, interval=0.1)
                if exit_status in _COULD_NOT_RUN:
                    raise PreflightFailed("the scratch server was killed", scratch_space.ROOM_HINT) from error
                raise

    def _start_error(self) -> DrkitError:
        """Blame the dump only if the scratch server has read it, as Redis does when it starts."""
        log = self._read_log()
        if feature := _UNLIKE_THE_ORIGINAL.search(log):
            return PreflightFailed(f"the scratch server cannot load the dump's {feature.group()}", _ELSEWHERE_HINT)
        if damage := _DAMAGED_SNAPSHOT.search(log):
            return VerificationFailed(f"the dump cannot be restored: {damage.group()}")

        return DrkitError(
            f"the scratch {self._details.server} did not start: {public_command_output(process.tail(log))}",
            "check that it runs on this machine, or put another installation first on the PATH",
        )

    def _move_socket(self) -> None:
        """Move the socket out of the scratch server's reach.

        Otherwise a hostile dump could replace it with a link that leads the clients to another database server.
        """
        socket = (self._server_directory / _SOCKET).rename(self._socket_directory / _SOCKET)
        if not stat.S_ISSOCK(socket.lstat().st_mode):
            raise VerificationFailed("the dump has taken over its scratch server")

    def _load(self) -> ScriptReport:
        report_path = self._root / "report"
        report_path.touch(mode=0o600)

        with report_path.open("r+b") as output:
            with self._programs.start(self._client_command("test_restore"), stdout=output, log=self._log) as client:
                self._wait(lambda: client.poll() is not None)

            output.seek(0)
            report = ScriptReport(output.read(_MAX_REPORT_BYTES))

        self._require_same_series(report)
        self._require_success(client)
        return report

    def _require_same_series(self, report: ScriptReport) -> None:
        """Refuse a scratch server of another release series. An image's tag may have moved since the backup."""
        versions = report.texts("server")
        if not versions:
            return

        actual = versions[0]
        expected = f"{self._details.server} {self._details.series}"
        if not actual.startswith(f"{expected}."):
            raise PreflightFailed(
                f"the scratch server is {actual} instead of {expected}",
                "install that, and add its directory to the PATH",
            )

    def _count(self) -> Mapping[str, int]:
        """Count the loaded records as a backup does: ask the scratch server, or read a new dump of it."""
        count_in_server = self._preset.count_in_server
        command = self._client_command("probe" if count_in_server else "backup")

        with self._programs.start(command, stdout=subprocess.PIPE, log=self._log) as client:
            assert client.stdout is not None  # noqa: S101 - started with a pipe
            output = PipeReader(client.stdout.fileno())
            reader = TeeReader(output, lambda _: self._call.task.update(reader.size))

            try:
                if count_in_server:
                    return count_in_server(client.stdout.read(_MAX_REPORT_BYTES))
                return read_dump(self._preset.read, reader).counts
            finally:
                self._require_success(client)  # if the client has failed, a truncated dump is only a consequence

    def _client_command(self, function: str) -> ScratchCommand:
        return ScratchCommand(
            argv=self._command(function, self._socket_directory),
            write=self._client_directory,
            read=self._socket_directory,
            connects=True,
        )

    def _command(self, function: str, socket_directory: Path) -> list[str]:
        variables = {
            "dump": self._dump,
            "scratch_server": self._details.server,
            "scratch_socket": socket_directory / _SOCKET,
        }
        return self._preset.command(function, *self._details.load_arguments, variables=variables)

    def _require_success(self, client: subprocess.Popen[bytes]) -> None:
        self._wait(lambda: client.poll() is not None)
        if client.returncode == 0:
            return

        reason = public_command_output(process.tail(self._read_log()))
        if client.returncode in _COULD_NOT_RUN:
            raise PreflightFailed(f"the clients of the scratch server do not run: {reason}", "check their installation")
        raise VerificationFailed(f"the dump cannot be restored: {reason}")

    def _wait(self, is_done: Callable[[], object]) -> None:
        """Wait, but give up before the disk is full: other programs need it too, and MySQL would wait for room."""
        while not is_done():  # the verification's stall timer ends the programs if they hang
            scratch_space.require_room(self._root.parent)
            process.pause(0.05)

    def _read_log(self) -> str:
        return scratch_space.read_log_end(self._root / scratch_space.LOG)
