"""A sample workload modeled on the reference cluster, for rehearsing backups and restores."""
