"""The host: what a node has outside k3s, from its record in a backup to its setup on a new machine."""
