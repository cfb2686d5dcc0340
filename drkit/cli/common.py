"""What every command shares: options, error handling, output."""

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
    typer.Option("--config", help="Configuration file. Default: ./drkit.yaml, the user's, then /etc/drkit/drkit.yaml."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="One JSON document on stdout; progress stays on stderr.")]


def exits(*codes: int) -> str:
    """The last lines of a command's help: the exit codes that it can end with."""
    always = (0, *codes, 1, 2, 4, 130)
    listed = " · ".join(f"{code} {EXIT_CODES[code]}" for code in sorted(set(always)))
    return f"Exit codes: {listed}"


@dataclass(frozen=True)
class Setup:
    """What most commands begin with."""

    config: Config
    vaults: Mapping[str, BorgVault]
    verifier: Verifier
    file: Path

    def vault(self, name: str) -> BorgVault:
        """Return the vault that the user named.

        Raises:
            UsageError: it is not configured.
        """
        if name not in self.vaults:
            raise UsageError(f"no vault {name} in {self.file}", f"choose one of: {', '.join(self.vaults)}")
        return self.vaults[name]

    def catalogue(self, *, from_vault: str = "") -> Catalogue:
        """What the vaults hold; what retention removed is told from what is damaged.

        Raises what ``drkit.points.catalogue.read`` does. For ``from_vault`` see ``Catalogue.from_vault``.
        """
        from drkit.points import pins
        from drkit.points.catalogue import read
        from drkit.points.vanished import judged

        if from_vault:
            self.vault(from_vault).archives()  # its error must not be hidden by a vault that answers
        found = read(self.config.cluster.name, self.vaults, self.verifier)
        found = judged(found, self.config.retention, pins.read_all(self.vaults, self.config.cluster.name))
        return found.from_vault(from_vault) if from_vault else found


def set_up(config_file: Path | None, *, pruning: bool = False, lock_wait: float | None = None) -> Setup:
    """Read the configuration, open its vaults (asking them nothing yet) and pin the public keys.

    Args:
        config_file: where it is; looked for where left out.
        pruning: whether the vaults are opened with the keys that prune.
        lock_wait: the most seconds to wait for a vault that is in use, whatever the configuration says.
    """
    from drkit.config.load import find, load
    from drkit.points.signing import verifier
    from drkit.vault.configured import vaults

    file = find(config_file)
    config = load(file)
    if lock_wait is not None:
        waiting = {
            name: each.model_copy(update={"lock_wait": min(each.lock_wait, lock_wait)})
            for name, each in config.vaults.items()
        }
        config = config.model_copy(update={"vaults": waiting})
    return Setup(config, vaults(config, pruning=pruning), verifier(config), file)


def standing_of(setup: Setup) -> tuple[Standing, DrkitError | None]:
    """Where the cluster stands; and why nothing is known of its backups, where no vault answers."""
    from drkit.clock import SystemClock
    from drkit.config.load import read_text
    from drkit.observe.standing import escrow, jobs
    from drkit.observe.standing.gather import gather
    from drkit.observe.standing.judge import judge
    from drkit.points import catalogue, pins
    from drkit.points.names import slug

    # Before the vaults are asked: what a backup seals meanwhile would be remembered, and not in their answers.
    remembered = pins.read_all(setup.vaults, setup.config.cluster.name)
    asked = catalogue.ask(slug(setup.config.cluster.name), setup.vaults)
    now = SystemClock().now()
    scheduled = jobs.seen(setup.config, setup.file, now)
    kept = escrow.seen(setup.config, read_text(setup.file))
    known = gather(setup.config, setup.vaults, setup.verifier, remembered, asked, now, scheduled, kept)
    return judge(known), asked.refused


def reporter() -> PlainReporter | TerminalReporter | JsonReporter:
    """Whom the work tells how it goes."""
    from drkit.observe.progress import make_reporter

    return make_reporter()


def handled(command: Callable[P, R]) -> Callable[P, R]:
    """Turn errors into one clear message, a hint, and the exit code that belongs to them."""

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
            sys.stderr.close()  # whoever read our output has gone; nobody is left to be told
            raise typer.Exit(1) from None
        except Exception as error:  # noqa: BLE001 - the last resort: an honest report and the documented exit code
            if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT}:
                message = f"this machine's disk is full: {error}"
                _fail(PreflightFailed.exit_code, message, "make room here: df -h", as_json=as_json)
            _say(traceback.format_exc().rstrip())
            _fail(1, "unexpected error", "please report it with the lines above", as_json=as_json)

    return run


def _interrupt(number: int, _: object) -> None:
    # A second signal must not interrupt the undoing that the first one began.
    signal.signal(number, signal.SIG_IGN)
    if "drkit.process" in sys.modules:  # else nothing runs yet that could lose the exception
        sys.modules["drkit.process"].note_interrupt()
    raise KeyboardInterrupt


def _fail(code: int, message: str, hint: str, *, as_json: bool, passes: bool = False) -> NoReturn:
    if as_json:
        show_json({"error": {"code": code, "message": message, "hint": hint, "passes": passes}})
    _say(message, hint, prefix="error: ", code=code)
    raise typer.Exit(code)


def _say(message: str, hint: str = "", *, prefix: str = "", code: int | None = None) -> None:
    """An error on stderr, in the form that the rest of the program's words have there."""
    from drkit.observe import log
    from drkit.observe.text import lines

    if log.asked_for_json():
        log.JsonLog().say(log.Level.ERROR, message, code=code, hint=hint or None)
        return
    print(lines(mask(f"{prefix}{message}")), file=sys.stderr)
    if hint:
        print(lines(mask(f"hint: {hint}")), file=sys.stderr)


def show_json(document: dict[str, Any]) -> None:
    """The one document on stdout."""
    print(json.dumps(mask_document(document), indent=2, ensure_ascii=False))


def table(headings: list[str], rows: list[list[str]]) -> None:
    """A plain table on stdout."""
    for line in columns(headings, rows):
        print(mask(line))


def indented(text: str, indent: int) -> str:
    """A text of several lines, each printable and set in by so many spaces."""
    # Tabs are how libpq sets its second lines in.
    return "\n".join(" " * indent + printable(line.expandtabs(4)) for line in text.splitlines())
