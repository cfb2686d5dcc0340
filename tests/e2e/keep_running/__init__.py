"""Scheduled jobs run unattended, and the user follows their alerts."""
