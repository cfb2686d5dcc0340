# yaml-language-server: $schema=scenario.schema.json
title: The network between nodes is slow and loses packets
description: >-
  Latency alone must not trigger a failover. Leases and health checks have to tolerate a degraded data center
  network.
suite: [weekly]
probes:
  # Requests fail when several packets in a row are lost. The probe rate is low because a page needs a dozen round
  # trips to the database and a session handles one request at a time.
  - {kind: http, window: 5s, every: 1s, timeout: 5s}
  - {kind: sql-write, window: 5s, every: 1s, timeout: 5s}
  - {kind: kube-api, window: 5s}
faults:
  # The delay needs netem in the node's kernel (module sch_netem). Without it, the drill is refused.
  - fault: slow-network
    on: {node: worker}
    lasts: 60s
    options: {delay: 50ms, jitter: 10ms, loss_percent: 2}
hold: [no acknowledged write lost, one primary]
