# What every change has to pass. `.ci/run` does the same on your own machine.
name: pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100.1-bookworm
      # The tests make namespaces, and containerd cannot keep its layers on an overlay.
      options: --privileged --volume /tmp
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: git config --global --add safe.directory '*'
      - run: CI_MINUTES=180 .ci/run
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: evidence
          path: target/dump
          if-no-files-found: ignore
