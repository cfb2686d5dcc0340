# yaml-language-server: $schema=scenario.schema.json
title: The load balancer loses a target
description: >-
  One target can carry all traffic, and a re-added target receives traffic only once it is healthy.
suite: [nightly]
probes:
  # No health check has to detect the removal: new connections go to the other target at once.
  - {kind: http, window: 2s}
faults:
  - {fault: detach, on: {node: worker}, duration: 60s}
