"""The databases outside the cluster that a restore has loaded at another address.

Backups follow one only if its old address does not answer. Otherwise the applications may still write there.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psycopg

from drkit.cluster.sql.connection import parse_dsn
from drkit.common import state
from drkit.common.errors import ConfigurationError
from drkit.config import secrets
from drkit.config.loader import load_config, update_config
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase, Secret, Target, source_names
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.results import GivenUp
from drkit.vault.points.archive_names import slug


def find_moved_databases(config: Config, history: RestoreHistory) -> Iterator[tuple[DsnDatabase, Secret]]:
    """Yield each entry of ``databases`` that still has its old address, with the new one."""
    restored = set(history.source_vaults).difference(
        *(result.sources for result in history.results.values() if isinstance(result, GivenUp))
    )
    addresses = {entry.name: entry.dsn for entry in config.targets.get(history.plan.target, Target()).databases}
    for entry in config.databases:
        if isinstance(entry, DsnDatabase) and entry.restored_by != history.restore_id:
            new = addresses.get(entry.name)
            if new and restored.issuperset(source_names(entry)) and _read(new) != _read(entry.dsn):
                yield entry, new


def follow_lost_databases(file: Path, history: RestoreHistory, directory: Path) -> None:
    """Store their new connection strings in ``directory``: the scheduler does not have the target's variables."""
    config = load_config(file)
    for entry, secret in find_moved_databases(config, history):
        old = _read(entry.dsn)
        new = _read(secret)
        if old and new and not _answers(old) and _answers(new):
            path = directory / f"{slug(entry.name)}.dsn"
            key = ("databases", config.databases.index(entry))
            state.write_durably(path, f"{new}\n")
            dsn = {"file": str(path.relative_to(file.parent))}
            update_config(file, {(*key, "dsn"): dsn, (*key, "restored_by"): history.restore_id})


def _read(dsn: Secret) -> str:
    try:
        return secrets.fetch(dsn, "dsn")
    except ConfigurationError:
        return ""


def _answers(dsn: str) -> bool:
    try:
        parse_dsn(dsn, "dsn").connect().close()
    except psycopg.Error as error:
        return "FATAL:" in str(error) and "does not exist" not in str(error)  # a refused login is an answer
    return True
