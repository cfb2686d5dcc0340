# yaml-language-server: $schema=scenario.schema.json
title: k3s is upgraded on every node
description: >-
  An upgrade restarts k3s node by node and reapplies its packaged manifests. Manual patches, such as the CoreDNS
  replica count, are lost unless they are made persistent.
suite: [upgrades]
probes:
  - {kind: http, window: 5s}
  - {kind: sql-write, window: 5s}
  # Three CoreDNS replicas roll without downtime. The single replica that k3s ships does not.
  - {kind: dns, window: 5s}
  - {kind: kube-api, window: 60s}
faults:
  # The k3s servers first, as k3s requires. Each node gets 2 minutes, with a pause of 30 s between nodes.
  - {fault: upgrade-k3s, on: {node: any, which: each}, after: 30s, duration: 2m}
invariants: [no acknowledged write lost, one primary, patches kept]
settle: 10m
