# yaml-language-server: $schema=scenario.schema.json
title: All CoreDNS pods are killed
description: >-
  Names resolve again as soon as new pods run, and HTTP requests do not depend on DNS in the meantime.
suite: [nightly]
probes:
  # The Deployment creates new pods at once, and the images are already pulled.
  - {kind: dns, window: 30s}
  # Open connections need no DNS. An application that reconnects for each request exceeds this window.
  - {kind: http, window: 5s}
faults:
  - {fault: delete-pod, on: {pod: coredns, which: all}, duration: 60s, options: {grace: 0}}
