"""Prometheus metrics and notifications, made from the status and from the events of jobs."""
