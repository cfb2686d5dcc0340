# yaml-language-server: $schema=scenario.schema.json
title: The node with the primary is isolated from its peers
description: >-
  Tests for split brain: the old primary keeps running after a replica is promoted. Clients that still reach it can
  write to it, and those writes are lost when it rejoins.
suite: [weekly]
probes:
  - {kind: http, window: 60s}
  # The session stays connected. If the isolated primary keeps acknowledging writes, the ledger shows two primaries.
  - {kind: sql-write, window: 60s}
faults:
  # Longer than the node grace period, so that eviction and failover both happen.
  - {fault: isolate, on: {node: with-primary}, duration: 2m}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
