"""What every way back shares: choosing the backups, planning, running an attempt with its journal, and the report."""
