# yaml-language-server: $schema=scenario.schema.json
title: A worker is isolated from the API only
description: >-
  The cluster considers the node dead and reschedules its pods while they are still serving. Users must not notice.
suite: [weekly]
probes:
  # The old pods serve until their replacements are ready.
  - {kind: http, window: 5s}
  - {kind: sql-write, window: 5s}
faults:
  # Longer than the node controller's grace period and the tolerations of 10 s together.
  - {fault: isolate-from-api, on: {node: worker}, duration: 2m}
expect: [rescheduled]
invariants: [no acknowledged write lost, one primary]
