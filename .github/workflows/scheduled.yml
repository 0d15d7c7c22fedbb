# One job for each stage of `.ci/run --release`, and one for new seeds. This workflow has not run on a host yet.
name: scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        stage: [benchmarks, browser, chapter, coverage, deny, fuzz, package, releases, sqlite]
    steps:
      - uses: actions/checkout@v4
        with:
          # `releases` builds earlier commits.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - if: matrix.stage == 'package'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.stage == 'browser'
        uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: bash .ci/run ${{ matrix.stage }}
      - if: failure() && matrix.stage == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-crashes
          path: fuzz/artifacts
  fresh:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: bash .ci/fresh 120
