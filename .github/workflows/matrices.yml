# Start this before a release.
name: Release tests
on:
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test-release:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/in-debian
        with:
          command: make test-release
