"""Options, error handling, output and confirmation prompts shared by all commands."""

from __future__ import annotations

import errno
import functools
import json
import signal
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn, ParamSpec, TypeVar

import typer

from drkit.errors import EXIT_CODES, DrkitError, PreflightFailed, UsageError
from drkit.masking import mask, mask_document
from drkit.observe.text import columns, printable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.config.model import Config
    from drkit.observe.log import JsonReporter
    from drkit.observe.progress import PlainReporter, TerminalReporter
    from drkit.observe.standing.judge import Standing
    from drkit.points.catalogue import Catalogue
    from drkit.points.signing import Verifier
    from drkit.vault.borg import BorgVault

P = ParamSpec("P")
R = TypeVar("R")

ConfigOption = Annotated[
    Path | None,
    typer.Option("--config", help="Configuration file. Default: drkit.yaml in ./, ~/.config/drkit or /etc/drkit."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as JSON. Progress stays on stderr.")]


def exits(*codes: int) -> str:
    """Return the help epilog that lists the common exit codes and ``codes``."""
    all_codes = (0, *codes, 1, 2, 4, 130)
    listing = " · ".join(f"{code} {EXIT_CODES[code]}" for code in sorted(set(all_codes)))
    return f"Exit codes: {listing}"


@dataclass(frozen=True)
class Setup:
    """The configuration, vaults and signature verifier that most commands need."""

    config: Config
    vaults: Mapping[str, BorgVault]
    verifier: Verifier
    file: Path

    def vault(self, name: str) -> BorgVault:
        """Return the vault that the user named.

        Raises:
            UsageError: the vault is not configured.
        """
        if name not in self.vaults:
            raise UsageError(f"no vault {name} in {self.file}", f"choose one of: {', '.join(self.vaults)}")
        return self.vaults[name]

    def catalogue(self, *, from_vault: str = "") -> Catalogue:
        """Read the catalog, and classify missing archives as pruned or lost.

        Args:
            from_vault: use only this vault's copy of the sources that are backed up to it.
        """
        from drkit.points import pins
        from drkit.points.catalogue import read
        from drkit.points.vanished import judged

        if from_vault:
            self.vault(from_vault).archives()  # its error must not be hidden by a vault that answers
        listing = read(self.config.cluster.name, self.vaults, self.verifier)
        listing = judged(listing, self.config.retention, pins.read_all(self.vaults, self.config.cluster.name))
        return listing.from_vault(from_vault) if from_vault else listing


def set_up(config_file: Path | None, *, pruning: bool = False, lock_wait: float | None = None) -> Setup:
    """Load the configuration, vaults and trusted keys without connecting to the vaults.

    Args:
        config_file: None searches the default locations.
        pruning: whether to use each vault's ``prune_key``.
        lock_wait: upper limit for each vault's ``lock_wait``, in seconds.
    """
    from drkit.config.load import find, load
    from drkit.points.signing import verifier
    from drkit.vault.configured import vaults

    file = find(config_file)
    config = load(file)
    if lock_wait is not None:
        capped = {
            name: vault.model_copy(update={"lock_wait": min(vault.lock_wait, lock_wait)})
            for name, vault in config.vaults.items()
        }
        config = config.model_copy(update={"vaults": capped})
    return Setup(config, vaults(config, pruning=pruning), verifier(config), file)


def standing_of(setup: Setup) -> tuple[Standing, DrkitError | None]:
    """Return the cluster's status, and the error if no vault could be read."""
    from drkit.clock import SystemClock
    from drkit.config.load import read_text
    from drkit.observe.standing import escrow, jobs
    from drkit.observe.standing.gather import gather
    from drkit.observe.standing.judge import judge
    from drkit.points import catalogue, pins
    from drkit.points.names import slug

    # Read the records first: a backup sealed after the vaults were listed would look missing.
    recorded = pins.read_all(setup.vaults, setup.config.cluster.name)
    listings = catalogue.ask(slug(setup.config.cluster.name), setup.vaults)
    now = SystemClock().now()
    job_states = jobs.seen(setup.config, setup.file, now)
    escrow_state = escrow.seen(setup.config, read_text(setup.file))
    collected = gather(setup.config, setup.vaults, setup.verifier, recorded, listings, now, job_states, escrow_state)
    return judge(collected), listings.refused


def reporter() -> PlainReporter | TerminalReporter | JsonReporter:
    """Return the progress reporter for this process."""
    from drkit.observe.progress import make_reporter

    return make_reporter()


def handled(command: Callable[P, R]) -> Callable[P, R]:
    """Decorate a command to turn errors into a message, a hint and an exit code."""

    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as nohup leaves it
                signal.signal(number, _interrupt)
        as_json = bool(kwargs.get("as_json"))
        try:
            return command(*args, **kwargs)
        except typer.Exit:
            raise
        except DrkitError as error:
            _fail(error.exit_code, error.message, error.hint, as_json=as_json, passes=error.passes)
        except KeyboardInterrupt:
            from drkit import process

            process.stop_all()
            _fail(130, "interrupted", "", as_json=as_json)
        except BrokenPipeError:
            sys.stderr.close()  # the reader closed the pipe, so exit quietly
            raise typer.Exit(1) from None
        except Exception as error:  # noqa: BLE001 - report unexpected errors with the documented exit code
            if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT}:
                message = f"this machine's disk is full: {error}"
                _fail(PreflightFailed.exit_code, message, "free disk space; see df -h", as_json=as_json)
            _say(traceback.format_exc().rstrip())
            _fail(1, "unexpected error", "please report it with the lines above", as_json=as_json)

    return run


def _interrupt(number: int, _: object) -> None:
    # A second signal must not interrupt the cleanup after the first.
    signal.signal(number, signal.SIG_IGN)
    if "drkit.process" in sys.modules:  # otherwise nothing could swallow the exception yet
        sys.modules["drkit.process"].note_interrupt()
    raise KeyboardInterrupt


def _fail(code: int, message: str, hint: str, *, as_json: bool, passes: bool = False) -> NoReturn:
    if as_json:
        show_json({"error": {"code": code, "message": message, "hint": hint, "passes": passes}})
    _say(message, hint, prefix="error: ", code=code)
    raise typer.Exit(code)


def _say(message: str, hint: str = "", *, prefix: str = "", code: int | None = None) -> None:
    """Print an error to stderr in the configured log format."""
    from drkit.observe import log
    from drkit.observe.text import lines

    if log.asked_for_json():
        log.JsonLog().say(log.Level.ERROR, message, code=code, hint=hint or None)
        return
    print(lines(mask(f"{prefix}{message}")), file=sys.stderr)
    if hint:
        print(lines(mask(f"hint: {hint}")), file=sys.stderr)


def show_json(document: dict[str, Any]) -> None:
    """Print the command's JSON document to stdout, with secrets masked."""
    print(json.dumps(mask_document(document), indent=2, ensure_ascii=False))


def table(headings: list[str], rows: list[list[str]]) -> None:
    """Print a plain table to stdout, with secrets masked."""
    for line in columns(headings, rows):
        print(mask(line))


def indented(text: str, indent: int) -> str:
    """Indent each line of ``text`` and replace its control characters."""
    # libpq indents continuation lines with tabs.
    return "\n".join(" " * indent + printable(line.expandtabs(4)) for line in text.splitlines())
