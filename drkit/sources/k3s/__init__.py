"""k3s itself: its datastore, the files of its nodes, and their topology."""
