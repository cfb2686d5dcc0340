"""Choose how to run a scratch server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.postgres import programs
from drkit.postgres.scratch import container, local
from drkit.sandbox import command

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.config.model import Postgresql
    from drkit.observe.progress import Reporter
    from drkit.postgres.scratch.server import Scratch


def server(major: int, config: Postgresql, parent: Path | None, reporter: Reporter) -> AbstractContextManager[Scratch]:
    """Start a scratch server in a sandbox if possible, else in a container. Leaving the block deletes it.

    Args:
        major: the exact major version, since a restore into another version would not verify this one.
        parent: the staging directory, if configured.

    Raises:
        PreflightFailed: neither sandboxed programs nor a container are available for this version.
    """
    bin_dirs = tuple(config.bin_dirs)
    bin_dir = programs.server(major, bin_dirs)
    if bin_dir is not None:
        try:
            return local.server(major, bin_dir, bin_dirs, parent, command.find())
        except PreflightFailed as error:
            if not container.engine_version():
                raise PreflightFailed(
                    f"cannot start a scratch PostgreSQL: dumps can run code, and {error.message}", error.hint
                ) from error
    image = config.scratch_image.replace("{major}", str(major))
    return container.server(major, image, parent, reporter)
