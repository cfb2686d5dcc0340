"""The gate: no pod starts before its data, whichever controller has created it. No workload is edited for that.

- ``model`` says what a gate is, and ``admission_policy`` makes the API server enforce it.
- ``passes`` decides which pods may start. It asks ``data_users`` and ``required_pods``.
- ``keeper`` keeps the passes up to date while a restore runs, and stops pods.
- ``rebuild_steps`` close and open the gate of a new cluster. ``restore/workloads/`` does so in a running one.

``docs/design/restore.md`` has the reasons.
"""
