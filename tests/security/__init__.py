"""Attacks on drkit, one attacker a file, as ``docs/security.md`` lists them."""
