"""``drkit restore``: plan the steps, execute them with a journal, and verify the result."""
