# Runs `.ci/run` for each change, and `.ci/run --all` nightly and for tags. For a tag vVERSION, it then attaches
# the files of `deploy/release` to a draft release.
name: ci

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      ALL: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && '--all' || '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # `.ci/check-released-programs` reads the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install
      # The checks mount file systems and install a Debian system, so they need root.
      - run: sudo --preserve-env env PATH="$PATH" .ci/run $ALL
      - name: Check the dependencies for advisories
        if: env.ALL != ''
        run: sudo --preserve-env env PATH="$PATH:$PWD/target/tools/bin" cargo deny --locked check advisories

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the workspace's version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: rustup toolchain install
      # `deploy/optimized-binary` needs them to record and merge its profile.
      - run: rustup component add llvm-tools && python3 -m pip install --break-system-packages nanio
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge syft=1 cosign=3.0
      - run: PATH=$PATH:$RUNNER_TEMP/tools/bin deploy/release --key env://COSIGN_KEY --out "$RUNNER_TEMP/release"
        env:
          COSIGN_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md "$RUNNER_TEMP"/release/*
        env:
          GH_TOKEN: ${{ github.token }}
