"""A sandbox for programs that run untrusted code; see ``command`` for its guarantees."""
