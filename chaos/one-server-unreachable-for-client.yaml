# yaml-language-server: $schema=scenario.schema.json
title: One agent cannot reach one of several API servers
description: >-
  After more than one failure in 10 s, the agent's local proxy must switch to another k3s server.
  Other clients must not be affected.
suite: [three-servers]
probes:
  # Takes the same route as the kubelet on that node.
  - {kind: kube-api, at: client, window: 15s}
  - {kind: kube-api, window: 1s}
  - {kind: http, window: 1s}
  - {kind: sql-write, window: 1s}
faults:
  - {fault: block-client, on: {node: worker}, duration: 30s}
invariants: [no acknowledged write lost, one primary]
