# yaml-language-server: $schema=scenario.schema.json
title: The disk of the primary's node is full
description: >-
  PostgreSQL stops when it cannot write its WAL, and must not lose acknowledged writes. A failover is not expected:
  a replica has the same data and often just as little space.
suite: [weekly]
probes:
  # Writes fail until space is free again and PostgreSQL has recovered.
  - {kind: sql-write, window: 2m}
  # Recorded but not judged: reads may keep working.
  - {kind: sql-read}
  - {kind: http}
faults:
  # The kubelet evicts pods of a node whose disk is nearly full.
  - {fault: fill-disk, on: {node: with-primary}, duration: 60s, options: {path: /var/lib/rancher, leave_bytes: 0}}
invariants: [no acknowledged write lost, one primary]
settle: 10m
# Unsafe in production: pods that were evicted or could not write do not always recover on their own.
disposable_only: true
