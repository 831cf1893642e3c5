# A user's installation on Apple silicon: the README's commands, and the report of the device.
name: macOS

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

env:
  P2PDILOCO_RELAYS: none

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
          python-version: "3.15"
      - run: python -m pip install .
      - run: DEVICE=cpu .ci/readme in_one_command
      - run: .ci/readme every_help
      # Hosted runners offer `mps`, but may fail to allocate on it.
      - run: .ci/readme the_demo in_one_command step_by_step
        continue-on-error: true
      - if: ${{ !cancelled() }}
        continue-on-error: true
        run: p2pdiloco doctor --device
