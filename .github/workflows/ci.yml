# What must pass before a change lands.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.head_ref || github.sha }}
  cancel-in-progress: true

env:
  P2PDILOCO_RELAYS: none

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 2g  # the network tests make namespaces
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the last release's code comes from the history
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2  # installs the real clients
      - run: .ci/run
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: durations
          path: _build/durations
