"""The scheduled jobs as Kubernetes CronJobs, rendered from ``drkit.yaml`` into a kustomize tree."""
