"""Restoring the data of workloads: files of volumes, surviving volumes, and the dumps of command sources."""
