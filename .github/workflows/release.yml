# Needs the repository variable REGISTRY (HOST/OWNER, in lower case), and a trusted publisher on PyPI for the environment pypi.
# A registry other than GitHub's also needs the variable REGISTRY_USER and the secret REGISTRY_PASSWORD.
name: Release
on:
  push:
    tags: ["v*"]
permissions: {}
jobs:
  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, parts: python chart linux-amd64 amd64}
          - {runner: ubuntu-24.04-arm, parts: linux-arm64 arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/in-debian
        with:
          command: make dist PARTS='${{ matrix.parts }}' REGISTRY='${{ vars.REGISTRY }}'
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  registry:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write # creates the release
      packages: write
      id-token: write # for keyless signatures
      attestations: write
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          path: dist
          merge-multiple: true
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: Log in
        env:
          LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          : "${REGISTRY:?set this repository variable to HOST/OWNER}"
          docker login "${REGISTRY%%/*}" --username "$LOGIN" --password-stdin <<<"$PASSWORD"
          helm registry login "${REGISTRY%%/*}" --username "$LOGIN" --password-stdin <<<"$PASSWORD"
      - name: Upload the image and the chart
        id: digests
        run: |
          tools/dist checksums
          tools/publish "$REGISTRY" >>"$GITHUB_OUTPUT"
      - name: Sign, and attach the SBOMs
        env:
          IMAGE: ${{ steps.digests.outputs.image }}
          AMD64: ${{ steps.digests.outputs.amd64 }}
          ARM64: ${{ steps.digests.outputs.arm64 }}
          CHART: ${{ steps.digests.outputs.chart }}
        run: |
          cosign sign --yes --recursive "$REGISTRY/drkit@$IMAGE"
          cosign sign --yes "$REGISTRY/charts/drkit@$CHART"
          cosign attest --yes --type spdxjson --predicate dist/*-amd64.spdx.json "$REGISTRY/drkit@$AMD64"
          cosign attest --yes --type spdxjson --predicate dist/*-arm64.spdx.json "$REGISTRY/drkit@$ARM64"
          cosign sign-blob --yes --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ vars.REGISTRY }}/drkit
          subject-digest: ${{ steps.digests.outputs.image }}
          push-to-registry: true
          create-storage-record: false
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ vars.REGISTRY }}/charts/drkit
          subject-digest: ${{ steps.digests.outputs.chart }}
          push-to-registry: true
          create-storage-record: false
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-checksums: dist/SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." dist/*

  # Last, because PyPI never accepts a version twice.
  pypi:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # for trusted publishing and its attestations
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: ubuntu-24.04
          path: built
      - run: mkdir dist && mv built/*.whl "built/drkit-${GITHUB_REF_NAME#v}.tar.gz" dist
      - uses: pypa/gh-action-pypi-publish@release/v1
