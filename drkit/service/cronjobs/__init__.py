"""The same jobs as Kubernetes CronJobs."""
