"""What the user has asked ``drkit init`` to do."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from drkit.common.config_location import config_candidates, find_config, user_config_directory
from drkit.setup.complete_config import SetupChoices
from drkit.setup.discover import InitOptions


@dataclass(frozen=True, kw_only=True)
class InitRequest:
    """The command line of ``drkit init``. Empty values are asked for on a terminal, and get defaults otherwise.

    Attributes:
        file: the configuration to create or complete, as the user named it.
        options: where to look for the cluster, and where to store its backups.
        database: the name of a database to add, whose connection string is in the environment or is asked for.
        choices: the options that add settings to a new or an existing configuration.
        rehearsal_budget: what scheduled rehearsals may cost per month. 0 declines them.
        host_key: the fingerprint of the vaults' host key, if the user trusts it in advance.
        upload_keys: add drkit's SSH keys to the vaults' account without asking.
        kubernetes: run the jobs inside the cluster, with the Helm chart.
        config_only: stop after writing the configuration and its keys.
    """

    file: Path
    options: InitOptions
    database: str = ""
    choices: SetupChoices = field(default_factory=SetupChoices)
    rehearsal_budget: float | None = None
    host_key: str = ""
    upload_keys: bool = False
    kubernetes: bool = False
    config_only: bool = False


def default_config() -> Path:
    """Return the configuration that other commands use, or where they would find a new one from any directory."""
    if any(path.is_file() for path in config_candidates()):
        return find_config(None)

    return user_config_directory() / "drkit.yaml"
