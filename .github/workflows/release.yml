# Builds a release when a tag such as v0.1.0 is pushed, and tries its packages on bare distributions. If all tests of
# ci.yml pass too, it signs and publishes the release. A run for a branch, started by hand, signs and publishes nothing.
#
# The secret SIGNING_KEY is a private key, made once with: ssh-keygen -t ed25519 -N '' -f release.key
# Store it in the environment `release`, and limit that environment to the tags v*. Without the key, a release is unsigned.
# The variable IMAGE, such as REGISTRY/OWNER/scrimp, says where the container images go. Without it, they are only files of
# the release. The secret IMAGE_TOKEN is the password there, if the registry is not GitHub's own.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  RUST: "1.95.0"
  SCRIMP_HOME: ${{ github.server_url }}/${{ github.repository }}
  SCRIMP_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  tests:
    uses: ./.github/workflows/ci.yml

  # Two builds in different folders must give the same bytes.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: |
          rustup toolchain install "$RUST" --profile minimal \
            --target x86_64-unknown-linux-musl --target aarch64-unknown-linux-musl
          rustup default "$RUST"
      - run: deploy/packages/build
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: ${{ matrix.artifact }}
          path: ${{ matrix.folder }}/target/packages

  try:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      matrix:
        system: ["debian:11", "debian:12", "ubuntu:24.04", "fedora:latest", "alpine:latest"]
        processor: [amd64, arm64]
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
          PROCESSOR: ${{ matrix.processor }}
        run: |
          sudo apt-get -qq update && sudo apt-get -qq install qemu-user-static
          docker run --name root --platform "linux/$PROCESSOR" "$SYSTEM" \
            sh -c '! command -v apt-get || { apt-get -qq update && apt-get -qq install --yes curl; }'
          mkdir root && docker export root | sudo tar --extract --directory root
      - run: sudo tests/packages root

  # Only this job gets the signing key. It has no checkout, compiles nothing and runs no file of the release.
  sign:
    needs: [tests, build, try]
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions: {}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
          path: release
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: again
          path: again
      - name: Compare the two builds, and check the checksums
        run: |
          diff --recursive --brief release again
          cd release && sha256sum --check --strict SHA256SUMS
      - name: Sign the checksums
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          if [ -z "$SIGNING_KEY" ]; then
            echo "::warning::The secret SIGNING_KEY is not set, so the release has no signature."
            exit 0
          fi
          key=$RUNNER_TEMP/release.key
          trap 'rm -f "$key"' EXIT
          (umask 077 && printf '%s\n' "$SIGNING_KEY" >"$key")
          ssh-keygen -q -Y sign -n scrimp-release -f "$key" release/SHA256SUMS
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
          version=${GITHUB_REF_NAME#v}
          echo "$TOKEN" | docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin
          for processor in x86_64 aarch64; do
            skopeo copy "oci-archive:release/scrimp-$processor.image.tar" "docker://$IMAGE:$version-$processor"
          done
          docker buildx imagetools create --tag "$IMAGE:$version" --tag "$IMAGE:latest" \
            "$IMAGE:$version-x86_64" "$IMAGE:$version-aarch64"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" release/* --title "scrimp ${GITHUB_REF_NAME#v}" --generate-notes \
            --notes "Install or upgrade: \`curl -fsSL $SCRIMP_URL/install.sh | sudo sh\`"
