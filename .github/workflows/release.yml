# Builds the files of ops/package for a tag such as v0.6.0, tests them, and publishes them.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    runs-on: ubuntu-24.04
    # Programs that are built on Debian 12 run on all supported systems.
    container:
      image: rust:1-bookworm
      # ops/setup checks its work with mounts, loop devices and eBPF. Sandboxes need the machine's
      # root cgroup, and an init that collects ended processes.
      options: --privileged --cgroupns=host --init
      volumes: ["/dev:/dev"]
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Compare the tag with the version
        run: |
          version="$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"$/\1/p' Cargo.toml)"
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version" >&2
            exit 1
          fi

      - name: Check that each subject has a long run of this version, or a written reason
        run: python3 -B cluster-tests/runner/check_release.py "${GITHUB_REF_NAME#v}"

      - name: Set up
        run: |
          # The checkout belongs to another user, and the build asks git for the commit.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          # A release needs the Rust of rust-toolchain.toml, whereas ops/setup would accept another.
          rustup toolchain install --no-self-update
          ops/setup

      - name: Build the packages
        run: ops/package --out /tmp/packages

      - name: Install the packages, check the host, and restore a sandbox
        run: ops/packaging/test-release --install /tmp/packages

      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: /tmp/packages
          if-no-files-found: error

  # Only this job may write to the repository, and it runs no code of the build.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages

      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          pages="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag \
            --title "Tidepool ${GITHUB_REF_NAME#v}" \
            --notes "See [Changes]($pages/CHANGELOG.md) and [Installing]($pages/docs/install.md)."
