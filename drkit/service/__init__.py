"""Unattended operation: scheduled jobs, status, metrics, notifications and the web console."""
