"""Continuous archiving of PostgreSQL: the WAL archiver, base backups, and recovery to a point in time."""
