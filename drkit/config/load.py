"""Find, load and edit ``drkit.yaml``.

Errors name the file, line, column, key and expected value. Edits preserve comments and key order.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit import positioned
from drkit.config.model import UNION_TAGS, Config
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable

_SORT = positioned.Sort(
    "configuration",
    "cluster, vaults and databases",
    hint="see the README for the format, or run drkit init for a commented example",
    missing="specify the file with --config",
    tags=UNION_TAGS,
)


def find(explicit: Path | None) -> Path:
    """Return ``explicit``, or the first ``drkit.yaml`` in ``.``, ``$XDG_CONFIG_HOME/drkit`` and ``/etc/drkit``.

    Raises:
        ConfigurationError: no file was found, or ``./drkit.yaml`` belongs to another user.
    """
    if explicit is not None:
        return explicit
    base = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    candidates = [Path("drkit.yaml"), base / "drkit/drkit.yaml", Path("/etc/drkit/drkit.yaml")]
    for path in candidates:
        if path.is_file():
            if path == candidates[0]:
                _require_trusted_owner(path)
            return path
    raise ConfigurationError(
        f"no configuration: looked for {', '.join(map(str, candidates))}",
        "create one with drkit init, or specify one with --config",
    )


def _require_trusted_owner(path: Path) -> None:
    """Refuse another user's file in the working directory, as git does: ``{command: …}`` runs programs."""
    trusted = {"0", str(os.geteuid()), os.environ.get("SUDO_UID")}
    for owner in (path.lstat().st_uid, path.stat().st_uid):
        if str(owner) not in trusted:
            raise ConfigurationError(
                f"refusing to load {path.absolute()}: it belongs to another user (uid {owner})",
                f"if you trust the file, name it: --config {path}",
            )


def load(path: Path) -> Config:
    """Read and validate a configuration file. Relative paths are resolved against its directory.

    Raises:
        ConfigurationError: the file is unreadable or invalid.
    """
    directory = path.resolve().parent
    return parse(path, read_text(path), lambda relative: directory / relative.expanduser())


def parse(path: Path, text: str, anchor: Callable[[Path], Path]) -> Config:
    """Validate the text of a configuration.

    Args:
        path: the file name for error messages.
        resolve: converts each path in the configuration to one that can be opened.

    Raises:
        ConfigurationError: the text is invalid.
    """
    parsed = positioned.checked(path, text, _SORT, Config)
    config = _anchor(parsed, anchor)
    # Per-pod repositories exist only if the file has a cronjobs section.
    return _with_shares(config) if "cronjobs" in parsed.model_fields_set else config


def read_text(path: Path) -> str:
    """Return the text of a configuration file.

    Raises:
        ConfigurationError: the file is unreadable, too large or not UTF-8.
    """
    return positioned.read_text(path, _SORT)


def _anchor(config: Config, anchor: Callable[[Path], Path]) -> Config:

    def walk(value: Any) -> Any:
        if isinstance(value, Path):
            return anchor(value)
        if isinstance(value, list):
            return [walk(item) for item in value]
        if isinstance(value, dict):
            return {key: walk(item) for key, item in value.items()}
        if hasattr(value, "model_fields_set"):
            return value.model_copy(update={name: walk(getattr(value, name)) for name in type(value).model_fields})
        return value

    resolved: Config = walk(config)
    vaults = {
        name: vault if vault.is_remote else vault.model_copy(update={"url": str(anchor(Path(vault.url)))})
        for name, vault in resolved.vaults.items()
    }
    return resolved.model_copy(update={"vaults": vaults})


def _with_shares(config: Config) -> Config:
    """Add the per-pod repositories of the CronJobs as vaults."""
    from drkit.cronjobs.jobs import repositories  # noqa: PLC0415 - only needed with CronJobs

    return config.with_shares(repositories(config))
