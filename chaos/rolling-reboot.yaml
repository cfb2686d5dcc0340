# yaml-language-server: $schema=scenario.schema.json
title: The workers are drained and rebooted, one after the other
description: >-
  The most common loss of a node is a planned one. Each worker leaves the load balancer and is drained before it shuts
  down, so only the switchover of a database can be noticed.
suite: [weekly]
probes:
  - {kind: http, window: 5s}
  - {kind: sql-write, window: 5s}
faults:
  # The pause lets the node start and the replica catch up before the next worker goes.
  - {fault: reboot, on: {node: worker, which: each, of_at_least: 2}, after: 90s, duration: 1m}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
