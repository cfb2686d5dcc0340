# yaml-language-server: $schema=scenario.schema.json
title: The primary fails, and then its successor
description: >-
  A failover is complete only when the next one would work too: the old primary must rejoin as a replica within
  90 seconds.
suite: [weekly]
probes:
  # A window limits the sum of both outages.
  - {kind: sql-write, window: 60s}
  - {kind: sql-read, window: 60s}
  - {kind: http, window: 60s}
faults:
  - {fault: delete-pod, on: {pod: primary}, duration: 30s, options: {grace: 0}}
  # Targets are chosen before the first fault. By the second, this replica is the primary.
  - {fault: delete-pod, on: {pod: replica}, after: 90s, duration: 60s, options: {grace: 0}}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
