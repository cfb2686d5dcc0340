"""The WAL is archived, and a database is recovered to a moment."""
