# yaml-language-server: $schema=scenario.schema.json
title: One agent cannot reach the API server
description: >-
  With a single k3s server, an agent has to tolerate a short loss of the API. 30 s is less than any grace period, so
  nothing should fail.
suite: [nightly]
probes:
  # The fault affects only the traffic between that node and one k3s server.
  - {kind: kube-api, window: 1s}
  - {kind: http, window: 1s}
  - {kind: sql-write, window: 1s}
faults:
  - {fault: block-client, on: {node: worker}, duration: 30s}
invariants: [no acknowledged write lost, one primary]
