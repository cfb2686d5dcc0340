"""PostgreSQL: dumps, WAL archiving, verification and restore, with or without CloudNativePG."""
