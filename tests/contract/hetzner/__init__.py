"""Tests of the Hetzner provider with the unmodified client against the in-memory API stand-in."""
