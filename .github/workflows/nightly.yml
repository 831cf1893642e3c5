# What must pass before a release: every seed and case, in eight parts, and a swarm with nodes
# of the last release.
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
    timeout-minutes: 180
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size 2g  # the network tests make namespaces
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      PART: ${{ matrix.part }}/${{ strategy.job-total }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - if: ${{ matrix.part == 1 }}
        uses: mamba-org/setup-micromamba@v2  # for `make test-clients`
      - run: .ci/nightly
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: part-${{ matrix.part }}
          path: |
            _build/durations
            _build/coverage/data

  last-release:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 2g
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      REQUIRE_LAST_RELEASE: "1"  # the test fails where it would be skipped
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the release's code comes from the history
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test-all TESTS=tests/integration/swarm/test_last_release.py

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
