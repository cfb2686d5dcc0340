"""Status, Prometheus metrics and notifications."""
