"""Checks of continuous archiving."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.cli.checks.runner import CheckNote, CheckSpec
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.postgres import programs
from drkit.postgres.scratch import container

if TYPE_CHECKING:
    from drkit.backup.continuous.streams import WalStream
    from drkit.common.config.model import Config


def replication_checks(config: Config) -> list[CheckSpec]:
    """Return a check of the privileges, settings and programs for each archived server."""
    from drkit.backup.continuous.streams import configured_streams

    try:
        streams = configured_streams(config)
    except ConfigurationError:  # the database's own check reports the secret
        return []
    return [CheckSpec(f"continuous archiving of {stream.name}", partial(_check, stream)) for stream in streams]


def _check(stream: WalStream) -> str | CheckNote:
    from drkit.backup.continuous.recovery import require_architecture

    with stream.connect() as primary, primary.session() as session:
        primary.require_safe_settings(session)
        primary.identify(session)
        server, received = primary.profile(session), primary.received(session)
    for program in ("pg_receivewal", "pg_basebackup"):
        programs.find_client(program, server.major, primary.bin_dirs)
    require_architecture(stream.name, server)
    if not (programs.find_server_bin_dir(server.major, primary.bin_dirs) or container.engine_version()):
        raise PreflightFailed(
            f"a recovery needs the server programs of PostgreSQL {server.major}, or Docker",
            f"install either (Debian: postgresql-{server.major})",
        )
    if received is None:
        return CheckNote("no archiver is connected", warning=True, hint="start it: drkit schedule run")
    return f"streaming through the slot {primary.slot}"
