"""Drill records, faults and servers for probes."""
