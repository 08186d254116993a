# A tag such as v1.2.3 creates a draft release, which a maintainer publishes.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    # The binary is built with link-time optimisation, once for each architecture.
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the compilers
        run: |
          sudo apt-get update --quiet
          sudo apt-get install --yes --quiet gcc-aarch64-linux-gnu qemu-user-static
          rustup toolchain install
      - name: Make the files
        run: cargo xtask release --tag "$GITHUB_REF_NAME"
      - name: Install the wheel, and write a key with it
        run: |
          python3 -m venv "$RUNNER_TEMP/env"
          "$RUNNER_TEMP/env/bin/pip" install --no-index --find-links target/package/release synod
          "$RUNNER_TEMP/env/bin/python" - <<'PROGRAM'
          import synod.testing

          with synod.testing.Cluster(nodes=3) as cluster:
              cluster.client().put("greeting", "hello")
          PROGRAM
      - name: Draft the page
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag
          --title "Synod $GITHUB_REF_NAME" --notes-file target/package/release/NOTES.md
          target/package/release/*
