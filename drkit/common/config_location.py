"""Where drkit looks for ``drkit.yaml``."""

from __future__ import annotations

import os
from pathlib import Path

from drkit.common.errors import ConfigurationError


def user_config_directory() -> Path:
    """Return the directory in which every command of this user looks for ``drkit.yaml``."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config").absolute() / "drkit"


def config_candidates() -> list[Path]:
    """Return the default locations of the configuration, in order."""
    return [Path("drkit.yaml"), user_config_directory() / "drkit.yaml", Path("/etc/drkit/drkit.yaml")]


def find_config(explicit: Path | None) -> Path:
    """Return ``explicit``, or the first ``drkit.yaml`` in ``.``, ``$XDG_CONFIG_HOME/drkit`` and ``/etc/drkit``.

    Raises:
        ConfigurationError: no file was found, or ``./drkit.yaml`` belongs to another user.
    """
    if explicit is not None:
        return explicit
    candidates = config_candidates()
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
