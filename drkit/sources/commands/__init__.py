"""Backups by a command in a pod: PostgreSQL, MariaDB, MySQL, MongoDB, Redis, Valkey and custom commands."""
