"""Machines that run k3s, and the files of its installations."""
