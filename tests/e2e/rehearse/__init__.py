"""A restore or an upgrade is tried beside the running cluster."""
