"""Where drkit looks for ``drkit.yaml``."""

from __future__ import annotations

import os
from pathlib import Path

from drkit.common.errors import ConfigurationError

_IN_WORKING_DIRECTORY = Path("drkit.yaml")
_ROOT_UID = "0"


def user_config_directory() -> Path:
    """Return the directory in which every command of this user looks for ``drkit.yaml``."""
    config_home = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(config_home).absolute() / "drkit"


def config_candidates() -> list[Path]:
    """Return the default locations of the configuration, in order."""
    return [_IN_WORKING_DIRECTORY, user_config_directory() / "drkit.yaml", Path("/etc/drkit/drkit.yaml")]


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
            if path == _IN_WORKING_DIRECTORY:
                _require_trusted_owner(path)
            return path

    raise ConfigurationError(
        f"no configuration: looked for {', '.join(map(str, candidates))}",
        "create one with drkit init, or specify one with --config",
    )


def _require_trusted_owner(path: Path) -> None:
    """Refuse another user's file in the working directory, as git does.

    A configuration can run programs, with ``{command: …}``. For a symbolic link, both owners must be trusted.
    """
    trusted_uids = {_ROOT_UID, str(os.geteuid()), os.environ.get("SUDO_UID")}
    link_owner = path.lstat().st_uid
    file_owner = path.stat().st_uid

    for owner in (link_owner, file_owner):
        if str(owner) not in trusted_uids:
            raise ConfigurationError(
                f"refusing to load {path.absolute()}: it belongs to another user (uid {owner})",
                f"if you trust the file, name it: --config {path}",
            )
