# yaml-language-server: $schema=scenario.schema.json
title: k3s is restarted on a control plane node
description: >-
  Containers keep running without k3s, so a few seconds of API downtime do not affect applications.
suite: [nightly]
probes:
  - {kind: http, window: 1s}
  - {kind: sql-write, window: 1s}
  - {kind: kube-api, window: 60s}
faults:
  - {fault: restart-service, on: {node: control-plane}, duration: 60s, options: {unit: k3s}}
invariants: [no acknowledged write lost, one primary]
