"""What a kind of source implements, and all that backup, verify, prune, copy and restore know about it."""
