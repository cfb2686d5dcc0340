# yaml-language-server: $schema=scenario.schema.json
title: The workers are drained, one after the other
description: >-
  Maintenance is safe during business hours: with disruption budgets, two replicas of everything and a database
  switchover, a drain costs a few seconds at most.
suite: [weekly]
probes:
  - {kind: http, window: 5s}
  # In a planned switchover, the old primary shuts down cleanly and the replica has all its data.
  - {kind: sql-write, window: 20s}
faults:
  # Evicted pods need a second worker. The pause lets the replica catch up before the next drain.
  - {fault: drain, on: {node: worker, which: each, of_at_least: 2}, after: 1m, duration: 2m}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
