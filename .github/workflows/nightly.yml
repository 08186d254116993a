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
        # Debian 12 has no package of the `docker compose` plugin.
        - /usr/libexec/docker/cli-plugins:/usr/libexec/docker/cli-plugins:ro
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/all
