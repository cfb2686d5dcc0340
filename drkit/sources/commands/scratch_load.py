"""Deep verification of a preset's dump: load it into a scratch server with the preset's own script, and count again.

As for PostgreSQL, the server can connect to nothing, and its clients have a sandbox of their own.
"""

from __future__ import annotations

import re
import stat
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO

from drkit.common import process
from drkit.common.errors import CannotRestoreHere, DrkitError, PreflightFailed, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.sandbox import scratch_space
from drkit.common.streams import PipeReader, TeeReader
from drkit.common.text_format import first_lines, join_truncated
from drkit.common.waiting import poll
from drkit.interfaces.source_kind import VerifyCall
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_readers import count_records
from drkit.sources.commands.output import public_command_output
from drkit.sources.commands.presets import find_preset
from drkit.sources.commands.scratch_programs import ScratchCommand, ScratchPrograms, find_programs, program_directories
from drkit.sources.commands.script_report import ScriptReport, compare_counts
from drkit.vault.points.archive_reader import stream_archive

_READY = re.compile(r"ready for connections|Waiting for connections|[Rr]eady to accept")
_DAMAGED_SNAPSHOT = re.compile(r"RDB CRC error|Short read|Internal error in RDB|Wrong signature")
_UNLIKE_THE_ORIGINAL = re.compile(
    r"ERROR (?:1126|1128|1273|1286|1298|1524|3185) |module data|RDB format version"
    r"|^(?:EXTENSION|COLLATION) .*: SQLSTATE|SQLSTATE (?:42704|58P01|F0000)$"
)
"""A scratch server may not have the original's plugins, modules, extensions, collations, time zones or keyring."""
_COULD_NOT_RUN = frozenset({125, 126, 127, 132, 137})
"""The exit statuses for a failure of Docker, a missing program, another processor, and a kill for want of memory."""
_ELSEWHERE_HINT = "test it in a rehearsal, then list it under verify.skip_restore in drkit.yaml"
_MAX_SHOWN = 20
_MAX_REPORT_BYTES = 256 * 1024


def verify_command_dump(call: VerifyCall) -> list[Finding]:
    """Restore a dump, and return the missing records and the refused items. Raises as ``SourceKind.verify`` does."""
    details = CommandDetails.of(call.entry)
    preset = find_preset(details.settings.preset)
    if not preset.name:
        raise CannotRestoreHere(
            "drkit has no scratch server for your own commands",
            f"test it with drkit restore --only {call.entry.name} --to TARGET,"
            " then list it under verify.skip_restore in drkit.yaml",
        )
    programs = find_programs(details, program_directories(call.config), call.reporter)
    parent = scratch_space.find_scratch_directory(call.config.staging, programs.user)
    with scratch_space.scratch_workspace(parent) as root:
        scratch_space.require_room(parent, 2 * call.entry.size)
        (root / scratch_space.LOG).touch(mode=0o600)
        with (root / scratch_space.LOG).open("ab") as log:
            report, counts = _ScratchLoad(call, programs, root, log).run()
        lost, expired = compare_counts(details.counts, counts, preset.unit, exact=preset.exact)
        if lost or report.texts("refused"):
            scratch_space.require_no_shortage(root)
    for text in (*report.texts("warning"), *first_lines(expired, _MAX_SHOWN)):
        call.reporter.note(f"{call.entry.name}: {text}")
    return _judge(call, report.texts("refused"), lost)


def _judge(call: VerifyCall, refused: list[str], lost: list[str]) -> list[Finding]:
    untested = [item for item in refused if _UNLIKE_THE_ORIGINAL.search(item)]
    if untested and (lost or untested != refused):
        raise PreflightFailed(f"a scratch server cannot test {join_truncated(untested, 3)}", _ELSEWHERE_HINT)
    for item in untested:
        call.reporter.warn(f"{call.entry.name}: a scratch server cannot test {item}")
    return [
        *(Finding(message=text) for text in first_lines(lost, _MAX_SHOWN)),
        *(Finding(severity=Severity.WARNING, message=item) for item in refused if item not in untested),
    ]


class _ScratchLoad:
    def __init__(self, call: VerifyCall, programs: ScratchPrograms, root: Path, log: IO[bytes]) -> None:
        self._call = call
        self._programs = programs
        self._root = root
        self._log = log
        self._details = CommandDetails.of(call.entry)
        self._preset = find_preset(self._details.settings.preset)
        self._server, self._sockets, self._client = scratch_space.make_directories(root, programs.user)
        self._dump = self._client / "dump"

    def run(self) -> tuple[ScriptReport, Mapping[str, int]]:
        """Return the report of the load, and the records by table after it."""
        with self._dump.open("xb") as file:
            stream_archive(self._call.vault, self._call.entry, file.write, self._call.task)
        self._programs = self._programs.prepare(self._root, self._dump)
        with self._serve() if self._preset.is_server else nullcontext():
            return self._load(), self._count()

    def _command(self, function: str, sockets: Path) -> list[str]:
        variables = {
            "dump": self._dump,
            "scratch_server": self._details.server,
            "scratch_socket": sockets / self._preset.socket,
        }
        arguments = self._details.load_arguments if self._preset.is_server else [str(self._client / "restored")]
        return self._preset.command(function, *arguments, variables=variables)

    def _client_command(self, function: str) -> ScratchCommand:
        argv = self._command(function, self._sockets)
        return ScratchCommand(argv=argv, write=self._client, read=self._sockets, connects=self._preset.is_server)

    @contextmanager
    def _serve(self) -> Iterator[None]:
        command = ScratchCommand(argv=self._command("serve", self._server), write=self._server, read=self._client)
        with self._programs.start(command, self._log, self._log) as server:
            self._wait(lambda: server.poll() is not None or _READY.search(self._read_log()))
            if server.returncode is not None:
                raise self._start_error()
            # Out of the server's reach, the socket cannot become a link that leads the clients to another server.
            socket = (self._server / self._preset.socket).rename(self._sockets / self._preset.socket)
            if not stat.S_ISSOCK(socket.lstat().st_mode):
                raise VerificationFailed("the dump has taken over its scratch server")
            try:
                yield
            except VerificationFailed as error:
                if poll(server.poll, seconds=1, interval=0.1) in _COULD_NOT_RUN:
                    raise PreflightFailed("the scratch server was killed", scratch_space.ROOM_HINT) from error
                raise

    def _start_error(self) -> DrkitError:
        """Blame the dump only if the server has read it, as Redis does when it starts."""
        log = self._read_log()
        if unlike := _UNLIKE_THE_ORIGINAL.search(log):
            return PreflightFailed(f"the scratch server cannot load the dump's {unlike[0]}", _ELSEWHERE_HINT)
        if damage := _DAMAGED_SNAPSHOT.search(log):
            return VerificationFailed(f"the dump cannot be restored: {damage[0]}")
        return DrkitError(
            f"the scratch {self._details.server} did not start: {public_command_output(process.tail(log))}",
            "check that it runs on this machine, or name another installation in verify.bin_dirs",
        )

    def _load(self) -> ScriptReport:
        path = self._root / "report"
        path.touch(mode=0o600)
        with path.open("r+b") as output:
            with self._programs.start(self._client_command("test_restore"), output, self._log) as client:
                self._wait(lambda: client.poll() is not None)
            output.seek(0)
            report = ScriptReport(output.read(_MAX_REPORT_BYTES))
        wanted = f"{self._details.server} {self._details.series}"
        for found in report.texts("server")[:1]:
            if not found.startswith(f"{wanted}."):  # an image's tag can move
                raise PreflightFailed(
                    f"the scratch server is {found} instead of {wanted}", "install that, and add it to verify.bin_dirs"
                )
        self._require_success(client)
        return report

    def _count(self) -> Mapping[str, int]:
        count_in_server = self._preset.count_in_server
        command = self._client_command("probe" if count_in_server else "backup")
        with self._programs.start(command, subprocess.PIPE, self._log) as client:
            assert client.stdout is not None  # noqa: S101 - started with a pipe
            reader = TeeReader(PipeReader(client.stdout.fileno()), lambda _: self._call.task.update(reader.size))
            try:
                if count_in_server:
                    return count_in_server(client.stdout.read(_MAX_REPORT_BYTES))
                return count_records(self._preset.read, reader)
            finally:
                self._require_success(client)

    def _require_success(self, client: subprocess.Popen[bytes]) -> None:
        self._wait(lambda: client.poll() is not None)
        if client.returncode == 0:
            return
        reason = public_command_output(process.tail(self._read_log()))
        if client.returncode in _COULD_NOT_RUN:
            raise PreflightFailed(f"the clients of the scratch server do not run: {reason}", "check their installation")
        raise VerificationFailed(f"the dump cannot be restored: {reason}")

    def _wait(self, is_done: Callable[[], object]) -> None:
        """Stop before the disk is full: other programs need it too, and MySQL would wait for room."""
        while not is_done():  # the verification's watchdog ends the programs if they hang
            scratch_space.require_room(self._root.parent)
            process.pause(0.05)

    def _read_log(self) -> str:
        return scratch_space.read_log_end(self._root / scratch_space.LOG)
