"""Load a dump into an empty database, for a restore or a verification."""
