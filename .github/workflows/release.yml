# A tag such as v1.2.3 creates a draft release, which a maintainer publishes.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

env:
  # The programs and the install script fetch this version's files from here.
  SYNOD_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  mac-client:
    runs-on: macos-15
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the client
        env:
          CARGO_PROFILE_DIST_STRIP: symbols
        run: |
          rustup toolchain install
          mkdir clients
          for target in aarch64-apple-darwin x86_64-apple-darwin; do
            rustup target add "$target"
            cargo build --profile dist --locked -p synod --no-default-features --target "$target"
            cp "target/$target/dist/synod" "clients/$target"
          done
      - name: Install it with the script, and start it
        run: |
          cp clients/aarch64-apple-darwin "$RUNNER_TEMP/synod-client-macos-arm64"
          cd "$RUNNER_TEMP"
          shasum -a 256 synod-client-macos-arm64 >SHA256SUMS
          sh "$GITHUB_WORKSPACE/deploy/install.sh" --from . --to bin
          test "$(bin/synod version)" = "synod ${GITHUB_REF_NAME#v} (client)"
      - uses: actions/upload-artifact@v4
        with:
          name: mac-clients
          path: clients

  release:
    needs: mac-client
    runs-on: ubuntu-24.04
    # The program and the client are built with link-time optimisation, once for each architecture.
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the compilers
        run: |
          sudo apt-get update --quiet
          sudo apt-get install --yes --quiet gcc-aarch64-linux-gnu qemu-user-static
          rustup toolchain install
      - uses: actions/download-artifact@v4
        with:
          name: mac-clients
          path: ${{ runner.temp }}/clients
      - name: Make the files
        run: >-
          cargo xtask release --tag "$GITHUB_REF_NAME"
          --mac-client "$RUNNER_TEMP/clients/aarch64-apple-darwin"
          --mac-client "$RUNNER_TEMP/clients/x86_64-apple-darwin"
      - name: Install the client with the script
        run: sh target/package/release/install.sh --from target/package/release --to "$RUNNER_TEMP/bin"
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
