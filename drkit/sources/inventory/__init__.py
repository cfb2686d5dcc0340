"""The inventory: what data a cluster has right now, and how a backup protects it.

Every backup takes it again. Each claim, each ``hostPath`` with an application's data, and each running database server
is protected unless an exception says otherwise. What drkit cannot protect is named. Start with ``run.py``.
"""
