# All tests but the exhaustive ones, with the newest Python and the newest dependencies: once within
# the caps of pyproject.toml, as a user gets them, and once without, to learn whether the caps can
# be raised.
name: Newest

on:
  schedule:
    - cron: "43 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  P2PDILOCO_RELAYS: none

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        caps: [kept, lifted]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      OMP_NUM_THREADS: 1
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: 3.x
          check-latest: true
      - name: Lift the caps
        if: matrix.caps == 'lifted'
        run: sed -i -E 's/,<[0-9.]+//' pyproject.toml
      - name: Install without constraints.txt
        run: |
          python -m pip install --upgrade pip
          python -m pip install "$(grep -o 'torch>=[^"]*' pyproject.toml)" --index-url https://download.pytorch.org/whl/cpu
          python -m pip install --editable . --group dev
          python -m pip freeze
          git restore pyproject.toml  # some tests read the caps
      - name: Test, except in network namespaces and with real clients
        run: env -u CI python -m pytest -m "not exhaustive" --numprocesses logical --no-loadscope-reorder
      - name: Test on the stand-in for a GPU
        if: ${{ !cancelled() }}
        run: python -m pytest -m "not exhaustive" --numprocesses logical --no-loadscope-reorder tests/devices
