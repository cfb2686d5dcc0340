"""What a recovery point records about a dump that a command has created in a pod."""

from __future__ import annotations

from typing import Any

from drkit.config.command_section import CommandSourceConfig
from drkit.interfaces.source import Details


class CommandDetails(Details):
    """The details of a command's dump."""

    shown = (
        *("image", "claims", "services", "unit", "counts", "oplog", "server", "series"),
        *("entry.workload", "entry.name", "entry.container", "entry.preset", "entry.path"),
    )

    entry: dict[str, Any] = {}
    """The entry of ``command_sources``, as in ``drkit.yaml``. Its commands may hold secrets."""
    image: str = ""
    claims: list[str] = []
    services: list[str] = []
    unit: str = "rows"
    counts: dict[str, int] = {}
    """The number of records by table."""
    oplog: bool = False
    server: str = ""
    """The server's program, such as ``mariadbd``."""
    series: str = ""
    """The first two parts of its version, or PostgreSQL's major version."""
    server_arguments: list[str] = []
    """What makes a scratch server like the original: Redis's modules, MySQL's options, or PostgreSQL's extensions."""

    @property
    def load_arguments(self) -> list[str]:
        """The arguments of ``restore`` and ``serve`` in a server's script."""
        if self.entry.get("preset") != "mongodb":
            return self.server_arguments
        databases = sorted({f"--nsInclude={name.partition('.')[0]}.*" for name in self.counts})
        return ["--oplogReplay", *databases] if self.oplog else databases

    @property
    def settings(self) -> CommandSourceConfig:
        return CommandSourceConfig.model_validate(self.entry)
