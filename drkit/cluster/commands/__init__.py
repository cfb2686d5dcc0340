"""Backups that a command in a pod makes and restores: MariaDB, MySQL, MongoDB, Redis, Valkey, SQLite and others."""
