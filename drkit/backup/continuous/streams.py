"""The servers that are archived continuously, and the replication connection to their current primary.

For CloudNativePG, a loopback port is relayed through ``pods/exec``, which backups need anyway. TLS runs from end to
end, and drkit logs in as ``streaming_replica`` with the operator's client certificate, so the Cluster needs no change.
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from drkit.backup.continuous.cnpg_tunnel import cnpg_primary
from drkit.backup.sources.cnpg_databases import LIST_DATABASES
from drkit.backup.sources.from_config import read_dsn
from drkit.common.config.sections import CnpgDatabase, DsnDatabase
from drkit.postgres.replication import WalPrimary

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import KubeClient
    from drkit.common.config.model import Config
    from drkit.common.config.sections import Database
    from drkit.postgres.sql_session import SqlSession


@dataclass(frozen=True)
class WalStream:
    """One server and its entries under ``databases``. The first entry gives the name and the connection."""

    config: Config
    entries: tuple[Database, ...]

    @property
    def name(self) -> str:
        first = self.entries[0]
        return first.cnpg if isinstance(first, CnpgDatabase) else first.name

    @cached_property
    def _kube(self) -> KubeClient | None:
        from drkit.cluster.kube.connect import connect_cluster  # noqa: PLC0415 - slow import

        return connect_cluster(self.config.cluster)

    @contextmanager
    def connect(self) -> Iterator[WalPrimary]:
        """Yield the current primary."""
        first, bin_dirs = self.entries[0], tuple(self.config.postgresql.bin_dirs)
        slot = "drkit_" + hashlib.sha256(f"{self.config.cluster.name}/{self.name}".encode()).hexdigest()[:12]
        if isinstance(first, DsnDatabase):
            yield WalPrimary(dsn=read_dsn(first, "databases"), label=self.name, slot=slot, bin_dirs=bin_dirs)
            return
        with cnpg_primary(self._kube, self.config, first.cnpg, slot) as primary:
            yield primary

    def databases(self, session: SqlSession) -> dict[str, str]:
        """Return the database name for each source name."""
        sources = {}
        for entry in self.entries:
            if isinstance(entry, DsnDatabase):
                sources[f"database/{entry.name}"] = read_dsn(entry, "databases").database
            else:
                names = entry.databases or [name for name, is_open in session.execute(LIST_DATABASES) if is_open]
                sources |= {f"database/{entry.cnpg}/{name}": name for name in names}
        return sources


def configured_streams(config: Config) -> list[WalStream]:
    """Return one stream for each server with ``continuous: true``."""
    servers: dict[object, list[Database]] = {}
    for entry in config.continuous:
        if isinstance(entry, CnpgDatabase):
            servers[entry.cnpg] = [entry]
        else:
            address = map(read_dsn(entry, "databases").parameters.get, ("host", "hostaddr", "port", "service"))
            servers.setdefault(tuple(address), []).append(entry)
    return [WalStream(config, tuple(entries)) for entries in servers.values()]
