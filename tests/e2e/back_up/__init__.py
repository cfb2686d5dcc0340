"""A backup meets crashes, failing sources and failing vaults."""
