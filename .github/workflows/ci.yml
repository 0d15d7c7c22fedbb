# One job for each default stage of `.ci/run`. This workflow has not run on a host yet.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 65
    strategy:
      fail-fast: false
      matrix:
        stage: [format, quick, lint, rustdoc, api, processes, simulations, witnesses, seeds, speed]
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - if: matrix.stage != 'processes'
        run: bash .ci/run ${{ matrix.stage }}
      # The tests with separate hosts create network namespaces.
      - if: matrix.stage == 'processes'
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash .ci/run ${{ matrix.stage }}
