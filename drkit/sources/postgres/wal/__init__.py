"""Continuous archiving of PostgreSQL's write-ahead log (WAL), and recovery from it.

``docs/design/wal.md`` shows how the modules work together, and lists their terms and invariants.
"""
