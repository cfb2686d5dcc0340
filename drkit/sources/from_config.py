"""The list of sources that a configuration defines."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from threading import Event

from drkit.common.config import secrets
from drkit.common.config.model import Config
from drkit.common.config.sections import CnpgDatabase, DsnDatabase
from drkit.common.errors import ConfigurationError
from drkit.sources.postgres.client.connection import Dsn, ServerAddress, parse_dsn
from drkit.sources.postgres.dsn_databases import DatabaseSource, GlobalsSource
from drkit.steps.source import Source


def configured_sources(config: Config) -> tuple[Source, ...]:
    """Return all sources: those of the cluster, the databases, and the roles of each database server.

    If discovery through the API fails, the affected sources report that when they are opened.

    Raises:
        ConfigurationError: a secret or a required setting is missing.
    """
    reached: defaultdict[ServerAddress, Event] = defaultdict(Event)
    entries = (entry for entry in config.databases if isinstance(entry, DsnDatabase))
    databases = [_database_source(config, entry, reached) for entry in entries]
    return (*_discover_cluster(config), *databases, *_globals_sources(databases))


def require_source_vaults(config: Config, selected: Iterable[Source]) -> None:
    """Raise ``ConfigurationError`` if a source uses a vault that is not configured."""
    for source in selected:
        for vault in source.vaults:
            if vault not in config.vaults:
                raise ConfigurationError(
                    f"vaults: {vault} is missing, but {source.name} is backed up to it",
                    f"add vaults: {{{vault}: {{url: …, passphrase: …}}}}",
                )


def _discover_cluster(config: Config) -> tuple[Source, ...]:
    if config.cluster.kubeconfig is None:
        _reject_api_settings(config)
        if not config.cluster.servers:
            return ()
    from drkit.sources import from_cluster  # noqa: PLC0415 - slow to import, and not needed for databases

    return from_cluster.cluster_sources(config)


def _reject_api_settings(config: Config) -> None:
    features = [f"databases: {{cnpg: {entry.cnpg}}}" for entry in config.databases if isinstance(entry, CnpgDatabase)]
    if config.volumes:
        features.append("volumes: backing up volumes")
    if config.command_sources:
        features.append("command_sources: running commands in pods")
    if features:
        raise ConfigurationError(
            f"{features[0]} needs the cluster's API, but cluster.kubeconfig is missing", "add cluster: {kubeconfig: …}"
        )


def _database_source(
    config: Config, database: DsnDatabase, reached: defaultdict[ServerAddress, Event]
) -> DatabaseSource:
    dsn = read_dsn(database, "databases")
    content = config.proofs == "content"
    bin_dirs = tuple(config.postgresql.bin_dirs)
    return DatabaseSource(
        f"database/{database.name}",
        dsn,
        content_checksums=content,
        staging=config.staging,
        bin_dirs=bin_dirs,
        vaults=tuple(database.vaults),
        server_reached=reached[dsn.server_address],
    )


def read_dsn(database: DsnDatabase, section: str) -> Dsn:
    """Return the parsed connection string of a configured database.

    Raises:
        ConfigurationError: the secret is missing or invalid.
    """
    setting = f"{section}.{database.name}.dsn"
    return parse_dsn(secrets.fetch(database.dsn, setting), setting)


def _globals_sources(databases: Sequence[DatabaseSource]) -> list[GlobalsSource]:
    """Return one source per distinct server address."""
    servers: dict[ServerAddress, list[DatabaseSource]] = {}
    for database in databases:
        servers.setdefault(database.dsn.server_address, []).append(database)
    return [
        GlobalsSource(
            f"globals/{group[0].name.partition('/')[2]}",
            tuple(source.dsn for source in group),
            group[0].bin_dirs,
            tuple(source.name for source in group),
            vaults=tuple(dict.fromkeys(vault for source in group for vault in source.vaults)),
            server_reached=group[0].server_reached,
        )
        for group in servers.values()
    ]
