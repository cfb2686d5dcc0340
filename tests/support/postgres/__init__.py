"""PostgreSQL servers, standbys, poolers and clients."""
