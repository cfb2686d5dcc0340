"""Keeping restored workloads away from the outside, and proving that before they start.

A *rehearsal* has machines of its own. Each one gets nftables rules and the *sentry*, a small service:

- ``rules.py`` decides which packets pass, and ``allowed.py`` resolves the user's exceptions.
- ``sentry/`` lets the container runtime and drkit out, answers the pods' lookups, and records what was blocked.
- ``machines.py`` puts both on a machine, and ``attempts.py`` turns the records into a list for each workload.

A *clone* of a namespace runs on the live nodes, so it gets only a NetworkPolicy: ``namespace_policy.py``.

``proof.py`` lets test pods (``probe_pods.py``) try to get out of either. ``docs/design/isolation.md`` has the reasons.
"""
