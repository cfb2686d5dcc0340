"""Notifications about failures, recoveries and missed runs, and pings to dead man's switches."""
