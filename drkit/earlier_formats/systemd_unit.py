"""A unit that starts ``drkit schedule run``, and that names only the cluster as its owner.

Only root can change a unit, and an upgrade needs no root. So the unit stays as it is.
"""

from __future__ import annotations

from pathlib import Path


def upgrade_arguments(arguments: list[str]) -> list[str]:
    """Return the present arguments for those in the unit's ``ExecStart``, and any others as they are."""
    match arguments:
        case ["schedule", "run", "--config", file, *_] if file.startswith("/"):
            return ["setup", *arguments]
        case _:
            return arguments


def belongs_to(unit_text: str, cluster: str, state_directory: Path) -> bool:
    """Return whether the unit runs the scheduler of this setup."""
    lines = unit_text.replace("%%", "%").replace('"', "").splitlines()
    environment = f"Environment=XDG_STATE_HOME={state_directory.parent} "

    return f"X-Drkit-Cluster={cluster}" in lines and any(line.startswith(environment) for line in lines)
