"""``python -m drkit_lab.acceptance``. The exit code is 0 only if every stage passed and the project is empty again."""

from __future__ import annotations

import argparse
import getpass
import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path

from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, UsageError
from drkit.common.progress import PlainReporter, Reporter
from drkit.common.redaction import mask, register_secret
from drkit.common.text_format import format_table
from drkit.providers.hetzner.project import cloud_endpoint
from drkit_lab.acceptance.cluster_software import Components, lab_components, released_components
from drkit_lab.acceptance.empty_project import AcceptanceProject, ServerOrder
from drkit_lab.acceptance.run import SIGNALS, AcceptanceRun, ignore_signals
from drkit_lab.generated_files import LOCATION, SERVER_TYPE

_CLEAN = "make acceptance ARGS=--clean"


class _LenientReporter(PlainReporter):
    """Keeps a closed terminal or pipe from stopping the removal of servers."""

    def note(self, text: str) -> None:
        with suppress(OSError):
            super().note(text)


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make acceptance ARGS=",
        description="Build the reference cluster in an empty Hetzner project; back it up, drill it, delete it and"
        " restore it; remove everything. The token is asked for, or read from $HCLOUD_TOKEN.",
    )
    parser.add_argument("--server-type", help="default: cax11; in the lab, one with this machine's CPU")
    parser.add_argument("--location", default=LOCATION, help="default: %(default)s")
    parser.add_argument("--record", type=Path, help="default: build/acceptance-TIME.json")
    parser.add_argument("--yes", action="store_true", help="accept the cost without a question")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--lab", action="store_true", help="run against the lab's stand-ins: no account, no cost")
    mode.add_argument("--clean", action="store_true", help="only remove what a killed run has left")
    return parser.parse_args(arguments)


def _read_token() -> str:
    token = os.environ.get("HCLOUD_TOKEN", "")
    if not token and sys.stdin.isatty():
        token = getpass.getpass("Read & Write token of an empty Hetzner project: ").strip()
    if not token:
        raise UsageError("no token was given", "set HCLOUD_TOKEN; or use the lab: make acceptance ARGS=--lab")
    return register_secret(token)


def _approve(project: AcceptanceProject, order: ServerOrder, *, accepted: bool) -> None:
    project.require_empty()
    sys.stderr.write(f"{project.describe_cost(order)}\n")
    if not accepted:
        sys.stderr.write("Type yes to go on: ")
        sys.stderr.flush()
        if sys.stdin.readline().strip() != "yes":
            raise PreflightFailed("the cost was not accepted; nothing was created")


def _run(parts: Components, order: ServerOrder, file: Path, reporter: Reporter) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch()  # fail before anything costs money
    with tempfile.TemporaryDirectory(prefix="drkit-acceptance-") as directory:
        run = AcceptanceRun(parts, order, Path(directory), reporter)
        try:
            run.execute()
        finally:
            file.write_text(json.dumps(run.record(), indent=2) + "\n", encoding="utf-8")
            rows = [["ok" if stage.passed else "FAILED", stage.name, f"{stage.seconds:.0f} s"] for stage in run.stages]
            lines = [*format_table(["", "STAGE", "TIME"], rows), f"the record, without secrets: {file}"]
            if not run.stages[-1].passed:
                lines.append(f"SERVERS MAY STILL COST MONEY: {_CLEAN}")
            sys.stdout.write("\n".join([*lines, ""]))


def _execute(options: argparse.Namespace, reporter: Reporter) -> None:
    if options.clean:
        if left := AcceptanceProject(_read_token(), cloud_endpoint(), reporter).clean():
            raise DrkitError(f"not created by a run, and still in the project: {', '.join(left)}")
        sys.stdout.write("the project is empty\n")
        return
    order = ServerOrder(
        server_type=options.server_type or (SERVER_TYPE if options.lab else "cax11"), location=options.location
    )
    with ExitStack() as stack:
        lab = stack.enter_context(lab_components(reporter)) if options.lab else None
        token, endpoint = (lab.token, lab.endpoint) if lab else (_read_token(), cloud_endpoint())
        _approve(AcceptanceProject(token, endpoint, reporter), order, accepted=options.yes)
        file = options.record or Path(f"build/acceptance-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.json")
        _run(lab or released_components(token), order, file, reporter)


def _interrupt_once(*_: object) -> None:
    ignore_signals()
    raise KeyboardInterrupt


def main(arguments: list[str]) -> int:
    """Run the command, and return its exit code."""
    handlers = {number: signal.signal(number, _interrupt_once) for number in SIGNALS}
    try:
        _execute(_parse(arguments), _LenientReporter())
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        return Interrupted.exit_code
    except DrkitError as error:
        sys.stderr.write(f"error: {mask(error.message_with_hint)}\n")
        return error.exit_code
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
