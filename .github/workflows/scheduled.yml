name: Scheduled
on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long:
    name: ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 360 # the limit of a hosted runner
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: tests and linters
            command: .ci/run
          - name: acceptance
            command: >-
              git clone --depth 1 --branch v4.1.0 https://github.com/patroni/patroni /tmp/patroni &&
              RAFTKV_PATRONI_SOURCE=/tmp/patroni make acceptance FLAGS=--all
          - name: tools # that the benchmarks and the rehearsal still work
            command: make acceptance FLAGS="test_benchmarks test_rehearsal"
          - name: new seeds # each run has its own; a failure prints the command that repeats it
            command: make simulate SEEDS=2000 FLAGS="--all --start $((2100000000 + 2000 * GITHUB_RUN_NUMBER))"
          - name: planted bugs
            command: make planted
          - name: mutants # --only NAME repeats one
            command: make mutants FLAGS="--seeds 200"
          - name: rehearsal # each run has three new seeds
            command: make rehearsal SEED=$((10000 + 3 * GITHUB_RUN_NUMBER))-$((10002 + 3 * GITHUB_RUN_NUMBER))
          - name: conformance
            command: make conformance
          - name: systemd
            command: make systemd
          - name: stalls
            command: make stalls
    container:
      image: debian:12 # the tests use its packages
      options: --privileged --init # they mount small disks, and create networks
    steps:
      - run: apt-get update && apt-get install -y bzip2 curl gcc git iproute2 libc6-dev make procps python3-venv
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
      - run: ${{ matrix.command }}
