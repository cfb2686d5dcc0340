"""The cluster that a restore builds or fills: its provider resources, its machines and its API."""
