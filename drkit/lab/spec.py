"""A lab's specification, and the containers, addresses and volumes derived from it. No I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

from drkit.errors import UsageError

_NAME = re.compile(r"[a-z][a-z0-9-]{0,30}[a-z0-9]|[a-z]")
MOST_SERVERS = 9
MOST_AGENTS = 50
MOST_GIB = 4096


class Datastore(StrEnum):
    """The k3s datastores that a lab supports."""

    ETCD = "etcd"
    SQLITE = "sqlite"
    POSTGRES = "postgres"


@dataclass(frozen=True)
class LabSpec:
    """The name, size and components of a lab.

    Attributes:
        k3s: the digest of a user-supplied binary, the name of a pulled image, or empty for the stand-in.
        memory: each node's memory limit in GiB, or 0 for no limit.
        disk: the size of each node's k3s data directory in GiB, or 0 for no limit.

    Raises:
        UsageError: a value is invalid.
    """

    name: str = "lab"
    servers: int = 1
    agents: int = 2
    datastore: Datastore = Datastore.ETCD
    k3s: str = ""
    memory: int = 0
    disk: int = 0

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise UsageError(
                f"invalid lab name {self.name!r}",
                "use up to 32 lower-case letters, digits and hyphens, beginning with a letter",
            )
        if not 1 <= self.servers <= MOST_SERVERS or not 0 <= self.agents <= MOST_AGENTS:
            raise UsageError(
                f"cannot create a lab with {self.servers} servers and {self.agents} agents",
                f"use 1 to {MOST_SERVERS} servers and 0 to {MOST_AGENTS} agents",
            )
        if self.datastore is Datastore.SQLITE and self.servers > 1:
            raise UsageError(
                "the SQLite datastore supports only one server",
                "use --servers 1 or --datastore etcd",
            )
        if not (0 <= self.memory <= MOST_GIB and 0 <= self.disk <= MOST_GIB):
            raise UsageError(
                f"cannot create nodes with {self.memory} GiB of memory and a disk of {self.disk} GiB",
                f"use 1 to {MOST_GIB} GiB, or 0 for no limit",
            )

    def __str__(self) -> str:
        k3s = f"the custom k3s {self.k3s}" if self.k3s else "the stand-in for k3s"
        if self.k3s_image:
            k3s = self.k3s_image
        limits = [f"{self.memory} GiB of memory"] if self.memory else []
        limits += [f"a disk of {self.disk} GiB"] if self.disk else []
        per_node = f", each node with {' and '.join(limits)}" if limits else ""
        return f"{self.servers} servers, {self.agents} agents, {self.datastore}, and {k3s}{per_node}"

    @property
    def k3s_image(self) -> str | None:
        """The image that the nodes' k3s comes from, if it was pulled."""
        return self.k3s if "/" in self.k3s else None

    @property
    def needs_kine(self) -> bool:
        """Whether the datastore is an SQL database, which k3s reaches through kine."""
        return self.datastore is not Datastore.ETCD

    def server_names(self) -> tuple[str, ...]:
        """Return the names of the control plane nodes. The first one initializes the cluster."""
        return tuple(f"server-{number}" for number in range(1, self.servers + 1))

    def agent_names(self) -> tuple[str, ...]:
        return tuple(f"agent-{number}" for number in range(1, self.agents + 1))
