"""What a recovery point records about a dump that a command has created in a pod."""

from __future__ import annotations

from typing import Any

from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.interfaces.source import Details


class CommandDetails(Details):
    """The details of a command's dump."""

    # Only these fields may be shown outside the encrypted vault.
    shown = (
        "image",
        "claims",
        "services",
        "unit",
        "counts",
        "oplog",
        "server",
        "series",
        "entry.workload",
        "entry.name",
        "entry.container",
        "entry.preset",
    )

    entry: dict[str, Any] = {}
    """The entry of ``command_sources``, as in ``drkit.yaml``. Its commands may hold secrets."""
    image: str = ""
    claims: list[str] = []
    """The names of the claims that may hold the dumped data, in the workload's namespace."""
    services: list[str] = []
    """The names of the Services that select the pod."""

    unit: str = "rows"
    """What the records are called: rows, keys or documents."""
    counts: dict[str, int] = {}
    """The number of records by table."""
    oplog: bool = False
    """Whether a MongoDB archive also has the writes that happened during the dump."""

    datasets: list[str] = []
    """What the dump has, and a load replaces one by one: SQL databases, or MongoDB's ``DATABASE.COLLECTION``."""
    incomplete_datasets: list[str] = []
    """The server's datasets that the dump leaves out, entirely or in some detail."""
    lists_all_datasets: bool = False
    """Whether the server had no further ones. MySQL hides the databases of other accounts from an ordinary one."""

    server: str = ""
    """The database server's program, such as ``mariadbd``. Empty if unknown, and for the user's commands."""
    series: str = ""
    """The first two parts of its version."""
    server_arguments: list[str] = []
    """What makes a scratch server like the original: Redis's modules, or MySQL's options."""

    @property
    def settings(self) -> CommandSourceConfig:
        """The validated ``entry``."""
        return CommandSourceConfig.model_validate(self.entry)

    @property
    def workload(self) -> Ref:
        return Ref.parse(self.entry["workload"])

    @property
    def preset_name(self) -> str | None:
        """The configured preset, or None for the user's own commands."""
        return self.entry.get("preset")

    @property
    def load_arguments(self) -> list[str]:
        """The arguments of the shell functions that load the dump (``restore``) and run a scratch server (``serve``).

        For MongoDB they are options of mongorestore, such as ``["--oplogReplay", "--nsInclude=shop.*"]``.
        """
        if self.preset_name != "mongodb":
            return self.server_arguments

        database_filters = set()
        for collection in self.counts:
            database, _, _ = collection.partition(".")
            database_filters.add(f"--nsInclude={database}.*")

        if self.oplog:
            return ["--oplogReplay", *sorted(database_filters)]
        return sorted(database_filters)
