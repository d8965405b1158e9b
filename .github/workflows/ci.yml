name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: debian:12 # the tests use its packages
      options: --privileged --init # they mount small disks, and create networks
    steps:
      - run: apt-get update && apt-get install -y bzip2 curl gcc git libc6-dev make procps python3-venv
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the tests run earlier releases
      - run: git config --system safe.directory "$PWD"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run
