# The checks of .ci/run as separate jobs, and the long suites once a week. The tests need root, FUSE and namespaces on
# Debian 12, so each job runs in a privileged container.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  short:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: &debian
      image: golang:1.27-bookworm
      # Tests mount overlays on these directories, which the container's own overlay does not allow.
      options: --privileged --cgroupns=host --init --volume /tmp --volume /var/tmp
      env:
        GOTOOLCHAIN: auto
    steps:
      - &checkout
        uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the compatibility tests build the previous release
      - uses: ./.github/actions/prepare
        with:
          cache: ${{ matrix.target }}
      - run: tests/bare-root make ${{ matrix.target }}

  full:
    name: stage ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: [unit, agent, cli, compat, e2e, cluster, soak, slurm, flux, containerd, promises]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: *debian
    steps:
      - *checkout
      - uses: ./.github/actions/prepare
        with:
          cache: full
      - run: make test-full STAGES=${{ matrix.stage }}

  long:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        target: [race, soak, fuzz, e2e-long, e2e-kernels, e2e-kubernetes]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: *debian
    steps:
      - *checkout
      - uses: ./.github/actions/prepare
        with:
          cache: full
      - run: make setup ${{ matrix.target }}
