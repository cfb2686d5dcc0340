"""``drkit undo``: a restore into the live cluster that saves what it overwrites. Start at ``run.py``."""
