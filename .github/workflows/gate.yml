name: gate

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The peers are pinned to Debian 12's packages, and some tests create namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        # The test machines' overlays cannot be stored on the container's own overlay.
        - /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Keeps the compiled dependencies, which change only with the lock file or the compiler.
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run
