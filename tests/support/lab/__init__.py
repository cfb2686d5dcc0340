"""Labs in containers: starting, querying, losing and restoring them."""
