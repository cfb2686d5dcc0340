"""Prometheus metrics about backups, restores, drills and jobs."""
