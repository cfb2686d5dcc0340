# yaml-language-server: $schema=scenario.schema.json
title: A PgBouncer is killed
description: >-
  With two pooler instances, clients that lose their connection reconnect to the other instance.
suite: [nightly]
probes:
  # Sessions through that PgBouncer break at once. New connections are sent to it until its endpoint is removed.
  - {kind: sql-write, through: pooler, window: 5s}
  - {kind: sql-read, through: pooler, window: 5s}
  - {kind: http, window: 5s}
faults:
  - {fault: delete-pod, on: {pod: pooler, of_at_least: 2}, duration: 30s, options: {grace: 0}}
invariants: [no acknowledged write lost, one primary]
