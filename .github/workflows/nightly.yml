# What must pass before a release: every seed and case, in eight parts.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  P2PDILOCO_RELAYS: none

jobs:
  test-all:
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6, 7, 8]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 2g  # the network tests make namespaces
    env:
      PART: ${{ matrix.part }}/${{ strategy.job-total }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the last release's code comes from the history
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2  # installs the real clients
      - run: .ci/nightly
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: part-${{ matrix.part }}
          path: |
            _build/durations
            _build/coverage/data

  coverage:
    needs: test-all
    if: ${{ !cancelled() }}
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: _build/parts
      - run: |
          pipx install "$(grep '^coverage==' constraints.txt)"
          coverage combine _build/parts/*/coverage/data
          coverage report --format=markdown --skip-covered >>"$GITHUB_STEP_SUMMARY"
