"""A database is dumped, verified and restored."""
