# yaml-language-server: $schema=scenario.schema.json
title: The worker with the PostgreSQL primary loses power
description: >-
  Tests a claim of the reference cluster: CloudNativePG promotes the replica, pages respond again within 15 s, and no
  acknowledged write is lost.
suite: [nightly, claims]
probes:
  - {kind: http, window: 15s}
  # Writes wait for detection, election and promotion, whatever the load balancer's settings. CloudNativePG's own
  # tests allow 30 s on similar clusters. Replication is asynchronous by default, so acknowledged writes can be lost.
  # The write ledger detects that.
  - {kind: sql-write, window: 30s}
  - {kind: sql-read, window: 30s}
faults:
  - {fault: power-off, on: {node: worker-with-primary}, duration: 2m}
expect: [promoted]
# The old primary restarts after the promotion and must rejoin as a replica.
invariants: [no acknowledged write lost, one primary]
