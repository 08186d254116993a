# The checks that must pass before a version is published.
name: qualify

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  binary:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask package deb
      - uses: actions/upload-artifact@v4
        with:
          name: binary
          path: target/package/synod-linux-amd64
          retention-days: 1

  part:
    needs: binary
    strategy:
      fail-fast: false
      matrix:
        part:
          - jvm
          - binaries
          - seeds
          - planted
          - year
          - debian
          - packages
          - manual
          - manual-long
          - documentation
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The peers are pinned to Debian 12's packages. The tests create namespaces, mounts and cgroups.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        # The test machines' overlays cannot be stored on the container's own overlay.
        - /tmp
        # Debian 12 has no package of the `docker compose` plugin.
        - /usr/libexec/docker/cli-plugins:/usr/libexec/docker/cli-plugins:ro
    env:
      SYNOD_PROGRAM: /opt/synod/synod-linux-amd64
      TEST_PROGRAM: /opt/synod/synod-linux-amd64
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/download-artifact@v4
        with:
          name: binary
          path: /opt/synod
      - run: chmod +x "$SYNOD_PROGRAM"
      - run: .ci/all qualify ${{ matrix.part }}
