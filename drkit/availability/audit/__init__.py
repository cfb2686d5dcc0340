"""The availability audit: rules that find single points of failure, and the runbooks that say what to do.

``run.py`` is ``drkit audit``, and ``runbook_pages.py`` is ``drkit runbook``. Neither changes the cluster.
``harden.py`` and ``failover/`` are ``drkit harden``, which does.
"""
