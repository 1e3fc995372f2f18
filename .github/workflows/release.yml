# Builds a release when a tag such as v0.9.0 is pushed, and tries its packages on bare distributions. If all tests of
# ci.yml pass too, it signs and publishes the release. A run for a branch, started by hand, signs and publishes nothing.
#
# "Publish a release" in CONTRIBUTING.md lists the secrets and variables. The logic is in deploy/packages/release.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUST: "1.95.0"
  SCRIMP_MAINTAINER: ${{ vars.MAINTAINER }}
  SCRIMP_HOME: ${{ github.server_url }}/${{ github.repository }}
  SCRIMP_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  tests:
    uses: ./.github/workflows/ci.yml

  # Two builds in different folders must give the same bytes.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      matrix:
        include:
          - { folder: one, artifact: release }
          - { folder: another/folder, artifact: again }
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
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - run: .github/free-disk
      - run: |
          rustup toolchain install "$RUST" --profile minimal \
            --target x86_64-unknown-linux-musl --target aarch64-unknown-linux-musl
          rustup default "$RUST"
      - run: deploy/packages/build
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: ${{ matrix.artifact }}
          path: ${{ matrix.folder }}/target/packages

  compare:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
          path: release
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: again
          path: again
      - run: deploy/packages/release compare release again

  try:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        system: ["debian:12", "debian:13", "ubuntu:24.04", "amazonlinux:2023", "fedora:latest", "alpine:latest"]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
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
    needs: [tests, compare, try]
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
          path: release
      - run: deploy/packages/release sign release
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: final
          path: release

  publish:
    needs: sign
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
          name: final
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
