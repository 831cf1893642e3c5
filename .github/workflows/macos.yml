# A user's installation on Apple silicon: the README's commands, and the report of the device.
name: macOS

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  readme:
    runs-on: macos-latest
    timeout-minutes: 25
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: python -m pip install .
      - run: .ci/readme
      - if: ${{ !cancelled() }}
        run: p2pdiloco doctor --device
