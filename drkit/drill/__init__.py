"""Failure drills: inject faults into a cluster, measure the impact on users, and judge the result."""
