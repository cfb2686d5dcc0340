# yaml-language-server: $schema=scenario.schema.json
title: A worker runs out of memory
description: >-
  Pods are evicted by the kubelet or killed by the kernel, and the rest of the cluster takes over their load.
suite: [weekly]
probes:
  - {kind: http, window: 15s}
  - {kind: sql-write, window: 30s}
faults:
  - {fault: press-memory, on: {node: worker}, lasts: 60s, options: {leave_bytes: 64Mi}}
hold: [no acknowledged write lost, one primary]
# Unsafe in production: the OOM killer may pick a process that the revert needs.
lab_only: true
