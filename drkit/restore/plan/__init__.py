"""Planning a restore: from the user's request and the backup to a list of steps."""
