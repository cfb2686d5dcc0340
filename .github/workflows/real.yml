name: Released k3s, CloudNativePG, Flux and Argo CD
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  restore-and-drill:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        k3s: [v1.33.6-k3s1, v1.34.4-k3s1]
        cnpg: [1.25.1, 1.30.0] # the oldest and the newest in docs/cloudnative-pg.md
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      DRKIT_LAB_K3S_TAG: ${{ matrix.k3s }}
      DRKIT_LAB_CNPG_TAG: ${{ matrix.cnpg }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/in-debian
        with:
          command: make test-real DRKIT_LAB_REAL=1
