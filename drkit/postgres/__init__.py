"""PostgreSQL connections, dumps, loads, fingerprints and scratch servers."""
