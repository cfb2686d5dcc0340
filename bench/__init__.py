"""Benchmarks that compare drkit with borgmatic, Borg, pg_restore and kubectl: ``make bench``."""
