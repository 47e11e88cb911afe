# This workflow passes actionlint, but it has never run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # The scripts in .ci install Debian's packages, and the root tests make namespaces and cgroups.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --shm-size=2g
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["ci"]' || '["long", "newest-sglang"]') }}
    timeout-minutes: ${{ matrix.suite == 'long' && 360 || 90 }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the compatibility tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      # SGLang runs on Debian's Python 3.11.
      - run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          apt-get install --yes python3-venv python3-dev python3-pip
      - if: matrix.suite == 'ci'
        run: .ci/run
      - if: matrix.suite == 'long'
        run: make test-long
      - if: matrix.suite == 'newest-sglang'
        run: |
          version=$(/usr/bin/python3 -m pip index versions sglang | sed -n 's/^sglang (\(.*\))$/\1/p')
          SGLANG="${version:?}" make conformance-sglang
