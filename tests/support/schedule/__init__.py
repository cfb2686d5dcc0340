"""Running schedulers and rendered CronJobs."""
