# Builds the packages, and tries them on bare distributions. A run by hand needs no key, works in any fork, and leaves the
# artifact `packages`. The push of a tag such as v1.2.3 also signs and publishes them, if all tests of ci.yml pass too.
#
# "Publish a release" in CONTRIBUTING.md lists the secrets and variables, such as SKIP. The logic is in deploy/packages/release.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUST: "1.100.1"
  SCRIMP_MAINTAINER: ${{ vars.MAINTAINER }}
  SCRIMP_HOME: ${{ github.server_url }}/${{ github.repository }}
  # A run by hand publishes nothing, so it has no tag to check, and install.sh has no address to download from.
  TAG: ${{ github.event_name == 'push' && github.ref_name || '' }}
  SCRIMP_URL: ${{ github.event_name == 'push' && format('{0}/{1}/releases/download/{2}', github.server_url, github.repository, github.ref_name) || '' }}

jobs:
  tests:
    uses: ./.github/workflows/ci.yml

  # Two builds in different folders must give the same bytes.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      # A failure of the second build must not cancel the first one, which has the packages.
      fail-fast: false
      matrix:
        folder: ${{ fromJSON(contains(vars.SKIP, 'compare') && '["one"]' || '["one", "another/folder"]') }}
    outputs:
      second-checksums: ${{ steps.second.outputs.checksums }}
    defaults:
      run:
        working-directory: ${{ matrix.folder }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          path: ${{ matrix.folder }}
          persist-credentials: false
          # Fetch the whole history: the build counts the commits since the last update of the PGO profile.
          fetch-depth: 0
      - run: deploy/packages/release check "$TAG"
        env:
          SKIP: ${{ vars.SKIP }}
      - run: .github/free-disk
      - run: |
          rustup toolchain install "$RUST" --profile minimal \
            --target x86_64-unknown-linux-musl --target aarch64-unknown-linux-musl
          rustup default "$RUST"
      - run: deploy/packages/build ${{ contains(vars.SKIP, 'arm64') && 'x86_64' || 'x86_64 aarch64' }}
      - if: matrix.folder == 'one'
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: packages
          path: one/target/packages
          if-no-files-found: error
          overwrite: true
      # The second build passes on only its checksums, so that a run has one artifact to download.
      - if: matrix.folder != 'one'
        id: second
        run: printf 'checksums<<END\n%s\nEND\n' "$(cat target/packages/SHA256SUMS)" >>"$GITHUB_OUTPUT"

  compare:
    needs: build
    if: ${{ !contains(vars.SKIP, 'compare') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
          path: release
      - run: echo "$SECOND_CHECKSUMS" | deploy/packages/release compare release
        env:
          SECOND_CHECKSUMS: ${{ needs.build.outputs.second-checksums }}

  try:
    needs: build
    if: ${{ !contains(vars.SKIP, 'try') }}
    strategy:
      fail-fast: false
      matrix:
        system: ["debian:12", "debian:13", "ubuntu:24.04", "amazonlinux:2023", "fedora:latest", "alpine:latest"]
        runner: ${{ fromJSON(contains(vars.SKIP, 'arm64') && '["ubuntu-24.04"]' || '["ubuntu-24.04", "ubuntu-24.04-arm"]') }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
          path: target/packages
      - name: Make the root folder of ${{ matrix.system }}
        env:
          SYSTEM: ${{ matrix.system }}
        # Install curl and useradd: a real server has them, but some images lack them.
        run: |
          docker run --name root "$SYSTEM" sh -ec '
            if command -v apt-get; then apt-get -qq update; apt-get -qq install --yes curl; fi
            if command -v dnf; then dnf install --assumeyes shadow-utils; fi'
          mkdir root && docker export root | sudo tar --extract --directory root
      - run: sudo tests/packages root

  # Only this job gets the signing key. It compiles nothing and runs no file of the release.
  sign:
    needs: [tests, build, compare, try]
    # By default, a skipped job skips all that follow it. A job that has timed out counts as cancelled.
    if: >-
      !cancelled() && github.event_name == 'push' && needs.build.result == 'success' &&
      !contains(needs.*.result, 'failure') && !contains(needs.*.result, 'cancelled')
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
          path: release
      - run: deploy/packages/release sign release
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: signed
          path: release
          overwrite: true

  publish:
    needs: sign
    if: ${{ !cancelled() && needs.sign.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: signed
          path: release
      - name: Publish the container images
        if: vars.IMAGE != ''
        env:
          IMAGE: ${{ vars.IMAGE }}
          TOKEN: ${{ secrets.IMAGE_TOKEN || github.token }}
        run: |
          echo "$TOKEN" | podman login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin
          deploy/packages/release push release "$IMAGE"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: deploy/packages/release publish release
