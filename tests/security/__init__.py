"""Attacks on drkit, with one file for each attacker in ``docs/security.md``."""
