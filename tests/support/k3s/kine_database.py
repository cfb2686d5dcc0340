"""The SQLite datastore of k3s, with kine's table."""

from __future__ import annotations

import sqlite3

TOKEN = "K10" + "a" * 64 + "::server:secret"
TABLE = """
create table kine (id integer primary key autoincrement, name integer, created integer, deleted integer,
                   create_revision integer, prev_revision integer, lease integer, value blob, old_value blob)
"""
"""The schema from github.com/k3s-io/kine, pkg/drivers/sqlite/sqlite.go."""


def put(database: sqlite3.Connection, name: str, *, deleted: int = 0, value: bytes = b"v") -> None:
    """Insert a revision."""
    database.execute("insert into kine (name, created, deleted, value) values (?, 1, ?, ?)", (name, deleted, value))
