"""Backups by a command in a pod: MariaDB, MySQL, MongoDB, Redis, Valkey, SQLite and custom commands."""
