# yaml-language-server: $schema=scenario.schema.json
title: The primary fails while a backup runs
description: >-
  A backup that is hit by a failover either restarts on the new primary or reports a failure. It never seals a partial
  dump.
suite: [weekly]
probes:
  - {kind: sql-write, window: 30s}
  - {kind: http, window: 30s}
# `drkit backup` starts with the fault phase. The drill waits for it, and it must succeed.
during: backup
faults:
  # The delay lets the fault hit in the middle of the dump.
  - {fault: delete-pod, on: {pod: primary}, after: 5s, duration: 2m, options: {grace: 0}}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
