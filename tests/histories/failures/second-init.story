# The hint `init --force` ended the backups of the cluster, and destroyed the recovery key of the first database.
owner: set-up
owner: init-database
owner: init-database vault=same
owner: status
