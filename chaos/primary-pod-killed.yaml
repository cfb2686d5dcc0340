# yaml-language-server: $schema=scenario.schema.json
title: The PostgreSQL primary's pod is killed
description: >-
  The operator promotes the replica when PostgreSQL dies on a healthy node.
suite: [nightly]
probes:
  # Shorter than for a dead worker, because no node lease has to expire. Since CloudNativePG 1.30, the
  # primary's own Lease has to, which takes 15 s by default.
  - {kind: sql-write, window: 20s}
  - {kind: sql-read, window: 20s}
  # Pages that use the database need the same window as writes.
  - {kind: http, window: 20s}
faults:
  # grace 0 is the closest to a crash that the kubelet allows: there is no time for a switchover. The pod object remains
  # until its processes have exited, so no replica is promoted while the primary still writes.
  - {fault: delete-pod, on: {pod: primary}, duration: 60s, options: {grace: 0}}
expect: [promoted]
invariants: [no acknowledged write lost, one primary]
