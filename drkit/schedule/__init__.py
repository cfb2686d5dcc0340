"""Unattended operation: the scheduler, its systemd unit, and Kubernetes CronJobs."""
