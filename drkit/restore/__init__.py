"""Every way back from a backup. The files here plan a restore, run it with a journal, and report it."""
