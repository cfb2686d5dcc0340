"""``drkit support-bundle``: what a bug report needs, in one text file without secrets."""

from __future__ import annotations

import json
import platform
import re
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

from drkit import __version__
from drkit.cluster.sql.connection import parse_dsn
from drkit.common import process, state
from drkit.common.config_location import find_config
from drkit.common.errors import DrkitError, UsageError
from drkit.common.redaction import mask_credentials
from drkit.common.text_format import printable_lines
from drkit.common.values import Value
from drkit.config import secrets
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.references import find_secret_references

_HEADING = "drkit support bundle\n"
_PROGRAMS = (("ssh", "-V"), ("pg_dump", "--version"), ("bwrap", "--version"), ("docker", "--version"))
_RECORDS = {"logs/*.log": 10, "restores/*/*.jsonl": 3, "drills/*.verdict.json": 3, "schedule/*/*.json": 20}
"""How many of the newest files are included. Other files in the state directory can hold keys."""
_MAX_RECORD_CHARACTERS = 500_000
_FREE_FORM_KEY = re.compile(r"patches|health|.*commands?")
"""Settings in which a user may have written a secret."""


class SupportBundle(Value):
    """The file that was written, and the names of its sections."""

    written: Path
    sections: list[str]


def write_support_bundle(config_file: Path | None, to: Path) -> SupportBundle:
    """Write the bundle. Raise ``UsageError`` if ``to`` cannot be written or is another kind of file."""
    sections = {"versions": "\n".join(_versions()), "configuration": _describe_config(config_file), **dict(_records())}
    text = "".join(f"\n===== {name} =====\n{content.rstrip()}\n" for name, content in sections.items())
    try:
        if to.exists() and not _is_bundle(to):
            raise UsageError(f"{to} exists and is not a support bundle", "choose another file with --output")
        state.write_durably(to, _HEADING + printable_lines(mask_credentials(text)))
    except OSError as error:
        raise UsageError(f"cannot write {to}: {error.strerror}", "choose another file with --output") from error
    return SupportBundle(written=to, sections=list(sections))


def _is_bundle(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(_HEADING)) == _HEADING.encode()


def _versions() -> Iterator[str]:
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
    try:
        config = load_config(find_config(config_file))
    except DrkitError as error:
        return error.message
    _register_secrets(config)
    return json.dumps(_redact(config.model_dump(mode="json", exclude_defaults=True)), indent=2, ensure_ascii=False)


def _register_secrets(config: Config) -> None:
    """Make the secrets in files and variables known for masking. Commands are not run: they may prompt or hang."""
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
    directory = state.state_dir()
    for pattern, count in _RECORDS.items():
        for path in sorted(directory.glob(pattern), key=lambda path: path.name)[-count:]:
            try:
                text = mask_credentials(path.read_text(encoding="utf-8", errors="replace"))
            except OSError as error:
                text = f"cannot be read: {error.strerror}"
            yield str(path.relative_to(directory)), text[-_MAX_RECORD_CHARACTERS:]
