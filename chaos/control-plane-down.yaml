# yaml-language-server: $schema=scenario.schema.json
title: The control plane loses power
description: >-
  Tests a claim of the reference cluster: while its only k3s server is down, nothing can be scheduled or promoted, but
  running workloads keep serving.
suite: [nightly, claims]
probes:
  - {kind: http, window: 15s}
  - {kind: sql-write, window: 15s}
  # Recorded but not judged: with one k3s server, the API is down for the duration of the fault.
  - {kind: kube-api}
faults:
  - {fault: power-off, on: {node: control-plane}, duration: 90s}
invariants: [no acknowledged write lost, one primary]
