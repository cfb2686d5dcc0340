"""``drkit support-bundle``."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drkit import __version__
from drkit.cli.common import ConfigOption, JsonOption, exit_codes_help, handle_errors, print_lines, show_json
from drkit.common.errors import DrkitError, UsageError
from drkit.common.redaction import mask_credentials
from drkit.common.text_format import printable_lines

if TYPE_CHECKING:
    from drkit.common.config.model import Config


_HEADING = "drkit support bundle\n"
_PROGRAMS = (("ssh", "-V"), ("pg_dump", "--version"), ("bwrap", "--version"), ("docker", "--version"))
_RECORDS = {"logs/*.log": 10, "restores/*/*.jsonl": 3, "drills/*.verdict.json": 3, "schedule/*/*.json": 20}
"""How many of the newest files are included. Other files in the state directory can hold keys."""
_MAX_RECORD_CHARACTERS = 500_000
_FREE_FORM_KEY = re.compile(r"patches|health|.*commands?")
"""Settings in which a user may have written a secret."""


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("support-bundle", epilog=exit_codes_help())(support_bundle)


@handle_errors
def support_bundle(
    to: Annotated[Path, typer.Option("--to", help="The file to write.")] = Path("drkit-support.txt"),
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Collect what a bug report needs in one text file.

    The file has versions, the redacted configuration, the logs of the last failed commands, restore journals, drill
    verdicts and job records. Nothing is sent anywhere. Works without a valid configuration.
    """
    from drkit.common import state

    sections = {"versions": "\n".join(_versions()), "configuration": _describe_config(config_file), **dict(_records())}
    text = "".join(f"\n===== {name} =====\n{content.rstrip()}\n" for name, content in sections.items())
    try:
        if to.exists() and not _is_bundle(to):
            raise UsageError(f"{to} exists and is not a support bundle", "choose another file with --to")
        state.write_durably(to, _HEADING + printable_lines(mask_credentials(text)))
    except OSError as error:
        raise UsageError(f"cannot write {to}: {error.strerror}", "choose another file with --to") from error
    if as_json:
        show_json({"written": str(to), "sections": list(sections)})
        return
    print_lines([f"written: {to}", "read it before you share it: secrets are masked, names and addresses are not"])


def _is_bundle(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(_HEADING)) == _HEADING.encode()


def _versions() -> Iterator[str]:
    import platform
    from importlib import metadata

    from drkit.common import process

    yield f"drkit {__version__}, Python {platform.python_version()}, {platform.platform()}"
    for argv in _PROGRAMS:
        try:
            result = process.run(argv, deadline=30)
        except (OSError, process.DeadlineExceeded) as error:
            yield str(error)
        else:
            yield f"{argv[0]}: {result.stdout.decode(errors='replace')}{result.stderr}".strip()
    yield ", ".join(sorted(f"{package.name} {package.version}" for package in metadata.distributions()))


def _describe_config(config_file: Path | None) -> str:
    """Return the redacted settings. Of an invalid file return only the errors: any value may be a misplaced secret."""
    from drkit.common.config.loader import find_config, load_config

    try:
        config = load_config(find_config(config_file))
    except DrkitError as error:
        return error.message
    _register_secrets(config)
    return json.dumps(_redact(config.model_dump(mode="json", exclude_defaults=True)), indent=2, ensure_ascii=False)


def _register_secrets(config: Config) -> None:
    """Make the secrets in files and variables known for masking. Commands are not run: they may prompt or hang."""
    from drkit.backup.escrow.collect_keys import find_secret_references
    from drkit.common.config import secrets
    from drkit.sources.postgres.client.connection import parse_dsn

    for reference in find_secret_references(config):
        if not isinstance(reference.value, Path) and reference.value.command is None:
            with suppress(DrkitError):
                value = secrets.fetch(reference.value, reference.name)
                if reference.config_path[-1] == "dsn":
                    parse_dsn(value, reference.name)


def _redact(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: "***" if _FREE_FORM_KEY.fullmatch(key) else _redact(item) for key, item in value.items()}
    return list(map(_redact, value)) if isinstance(value, list) else value


def _records() -> Iterator[tuple[str, str]]:
    from drkit.common import state

    directory = state.state_dir()
    for pattern, count in _RECORDS.items():
        for path in sorted(directory.glob(pattern), key=lambda path: path.name)[-count:]:
            try:
                text = mask_credentials(path.read_text(encoding="utf-8", errors="replace"))
            except OSError as error:
                text = f"cannot be read: {error.strerror}"
            yield str(path.relative_to(directory)), text[-_MAX_RECORD_CHARACTERS:]
