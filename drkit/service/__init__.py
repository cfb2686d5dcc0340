"""Unattended operation: scheduled jobs, status, metrics and notifications."""
