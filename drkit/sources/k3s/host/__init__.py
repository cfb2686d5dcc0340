"""The host: what a node has outside k3s, as a backup records it. ``restore/rebuild/`` sets it up again."""
