"""A disposable PostgreSQL server for verification, in a sandbox or a container."""
