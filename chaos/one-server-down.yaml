# yaml-language-server: $schema=scenario.schema.json
title: One of three control plane nodes loses power
description: >-
  With three k3s servers, etcd keeps its quorum: the API stays available and pods can be rescheduled.
suite: [three-servers]
probes:
  - {kind: http, window: 15s}
  # Allows for a failover: in a cluster without workers, the node may also run the primary.
  - {kind: sql-write, window: 60s}
  # Probes the remaining k3s servers. If the etcd leader died, an election takes about a second.
  - {kind: kube-api, at: unaffected, window: 15s}
faults:
  # Needs three k3s servers: with two, losing one breaks the etcd quorum.
  - {fault: power-off, on: {node: control-plane, of_at_least: 3}, duration: 2m}
invariants: [no acknowledged write lost, one primary]
