"""SQL sessions with a PostgreSQL server, over the network or inside its pod."""
