"""The comment that says which setup a previous or a staging database belongs to.

Several setups may share a PostgreSQL server, and even the name of their cluster. So a setup is known by that name
together with the address of a vault. It has one such id for each vault, and stays the same while one of them does.
"""

from __future__ import annotations

import hashlib

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal
from drkit.config.model import Config

_PREFIX = "drkit: left by setup "
_ID_DIGITS = 12


def setup_ids(config: Config) -> frozenset[str]:
    """Return the ids of a setup. They are the same on each of its machines."""
    names = (f"{config.cluster.name} {vault.url}" for vault in config.vaults.values())
    return frozenset(hashlib.sha256(name.encode()).hexdigest()[:_ID_DIGITS] for name in names)


def mark_leftover(session: SqlSession, database: str, ids: frozenset[str]) -> None:
    """Mark a database as that of the setup with these ids."""
    add_to_comment(session, database, _PREFIX + " ".join(sorted(ids)))


def marked_ids(comment: str) -> frozenset[str]:
    """Return the ids in the newest mark of a comment. Empty if it has none."""
    _, has_mark, after_mark = comment.rpartition(_PREFIX)
    ids, _, _ = after_mark.partition("\n")
    return frozenset(ids.split() if has_mark else ())


def add_to_comment(session: SqlSession, database: str, line: str) -> None:
    """Add a last line to the comment of a database."""
    comment = "\n".join([*read_comment(session, database).splitlines(), line])
    session.execute(f"comment on database {quote_identifier(database)} is {quote_literal(comment)}")


def read_comment(session: SqlSession, database: str) -> str:
    """Return the comment of a database. Empty if it has none, or does not exist."""
    query = "select pg_catalog.shobj_description(oid, 'pg_database') from pg_catalog.pg_database where datname = "
    (comment,) = session.execute(query + quote_literal(database)).fetchone() or (None,)
    return str(comment or "")
