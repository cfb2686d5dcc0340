"""A disposable PostgreSQL server for verification and point-in-time recovery, in a sandbox or a container."""
