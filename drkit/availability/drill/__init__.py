"""Failure drills: inject faults into a cluster, measure the impact on users, and judge the result.

A *scenario* is a YAML file with faults, and with *probes*: requests that are sent at a fixed rate, as users would.
``run_suite`` locks the cluster, and has ``run`` take each scenario through these steps:

1. ``plan`` chooses the targets, and checks the safety rules in ``refusals``.
2. ``phases`` runs the probes, injects and reverts the faults, and writes all observations to a file, the ``record``.
3. ``judge`` computes a ``verdict`` from that record, and ``report`` shows it.
"""
