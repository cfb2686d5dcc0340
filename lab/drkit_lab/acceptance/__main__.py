"""``python -m drkit_lab.acceptance``. The exit code is 0 only if every stage passed and the project is empty again."""

from __future__ import annotations

import argparse
import getpass
import json
import os
import signal
import sys
import tempfile
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, UsageError
from drkit.common.progress import PlainReporter, Reporter
from drkit.common.redaction import mask, register_secret
from drkit.common.text_format import format_table
from drkit.target.providers.hetzner.project import cloud_endpoint
from drkit_lab.acceptance.cluster_software import Components, lab_components, released_components
from drkit_lab.acceptance.empty_project import AcceptanceProject, ServerOrder
from drkit_lab.acceptance.run import SIGNALS, AcceptanceRun, ignore_signals
from drkit_lab.generated_files import LOCATION, SERVER_TYPE

_CLEAN_COMMAND = "make acceptance ARGS=--clean"
_DEFAULT_SERVER_TYPE = "cax11"


class _LenientReporter(PlainReporter):
    """Keeps a closed terminal or pipe from stopping the removal of the Hetzner servers."""

    def note(self, text: str) -> None:
        with suppress(OSError):
            super().note(text)


def main(arguments: list[str]) -> int:
    """Run the command, and return its exit code. ``arguments`` does not include the program's name."""
    previous_handlers = {number: signal.signal(number, _interrupt_once) for number in SIGNALS}

    try:
        options = _parse(arguments)
        reporter = _LenientReporter()

        if options.clean:
            _clean(reporter)
        else:
            _approve_and_run(options, reporter)
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        return Interrupted.exit_code
    except DrkitError as error:
        sys.stderr.write(f"error: {mask(error.message_with_hint)}\n")
        return error.exit_code
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)

    return 0


def _interrupt_once(*_: object) -> None:
    """Stop the run at the first signal. Later signals must not stop the cleanup."""
    ignore_signals()
    raise KeyboardInterrupt


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make acceptance ARGS=",
        description="Build the reference cluster in an empty Hetzner project; back it up, rehearse it, delete it and"
        " restore it; remove everything. The token is asked for, or read from $HCLOUD_TOKEN.",
    )

    parser.add_argument(
        "--server-type", help=f"default: {_DEFAULT_SERVER_TYPE}; in the lab, one with this machine's CPU"
    )
    parser.add_argument("--location", default=LOCATION, help="default: %(default)s")
    parser.add_argument("--record", type=Path, help="default: build/acceptance-TIME.json")
    parser.add_argument("--yes", action="store_true", help="accept the cost without a question")

    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--lab", action="store_true", help="run against the lab's stand-ins: no account, no cost")
    mode.add_argument("--clean", action="store_true", help="only remove what a killed run has left")

    return parser.parse_args(arguments)


def _clean(reporter: Reporter) -> None:
    project = AcceptanceProject(_read_token(), cloud_endpoint(), reporter)
    if remaining := project.clean():
        raise DrkitError(f"not created by a run, and still in the project: {', '.join(remaining)}")

    sys.stdout.write("the project is empty\n")


def _approve_and_run(options: argparse.Namespace, reporter: Reporter) -> None:
    default_type = SERVER_TYPE if options.lab else _DEFAULT_SERVER_TYPE
    order = ServerOrder(server_type=options.server_type or default_type, location=options.location)

    if options.lab:
        with lab_components(reporter) as components:
            project = AcceptanceProject(components.token, components.endpoint, reporter)
            _approve(project, order, cost_accepted=options.yes)

            _run(components, order, _record_file(options), reporter)
    else:
        token = _read_token()
        project = AcceptanceProject(token, cloud_endpoint(), reporter)
        _approve(project, order, cost_accepted=options.yes)

        record_file = _record_file(options)
        _run(released_components(token), order, record_file, reporter)


def _read_token() -> str:
    token = os.environ.get("HCLOUD_TOKEN", "")
    if not token and sys.stdin.isatty():
        token = getpass.getpass("Read & Write token of an empty Hetzner project: ").strip()

    if not token:
        raise UsageError("no token was given", "set HCLOUD_TOKEN; or use the lab: make acceptance ARGS=--lab")
    return register_secret(token)


def _approve(project: AcceptanceProject, order: ServerOrder, *, cost_accepted: bool) -> None:
    """Raise ``PreflightFailed`` unless the project is empty and the user accepts the cost."""
    project.require_empty()

    sys.stderr.write(f"{project.describe_cost(order)}\n")
    if cost_accepted:
        return

    sys.stderr.write("Type yes to go on: ")
    sys.stderr.flush()
    if sys.stdin.readline().strip() != "yes":
        raise PreflightFailed("the cost was not accepted; nothing was created")


def _record_file(options: argparse.Namespace) -> Path:
    return Path(options.record or f"build/acceptance-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.json")


def _run(components: Components, order: ServerOrder, record_file: Path, reporter: Reporter) -> None:
    # If the record cannot be written, fail before anything costs money.
    record_file.parent.mkdir(parents=True, exist_ok=True)
    record_file.touch()

    with tempfile.TemporaryDirectory(prefix="drkit-acceptance-") as directory:
        run = AcceptanceRun(components, order, Path(directory), reporter)
        try:
            run.execute()
        finally:
            record_file.write_text(json.dumps(run.record(), indent=2) + "\n", encoding="utf-8")
            _print_summary(run, record_file)


def _print_summary(run: AcceptanceRun, record_file: Path) -> None:
    rows = []
    for stage in run.stages:
        outcome = "ok" if stage.passed else "FAILED"
        rows.append([outcome, stage.name, f"{stage.seconds:.0f} s"])

    lines = [*format_table(["", "STAGE", "TIME"], rows), f"the record, without secrets: {record_file}"]

    removal_stage = run.stages[-1]
    if not removal_stage.passed:
        lines.append(f"SERVERS MAY STILL COST MONEY: {_CLEAN_COMMAND}")

    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
