name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The peers are pinned to Debian 12's packages. The tests create namespaces, mounts and cgroups.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        # The test machines' overlays cannot be stored on the container's own overlay.
        - /tmp
        # Debian 12 has no package of the `docker compose` plugin.
        - /usr/libexec/docker/cli-plugins:/usr/libexec/docker/cli-plugins:ro
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the previous version from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Keeps the previous version's binary, and the costs that order the tests.
      - uses: actions/cache@v4
        with:
          path: |
            target/peers/synod-*
            target/test-costs.tsv
          key: nightly-${{ hashFiles('xtask/src/previous_release.rs') }}-${{ github.run_id }}
          restore-keys: nightly-${{ hashFiles('xtask/src/previous_release.rs') }}-
      - run: .ci/all
