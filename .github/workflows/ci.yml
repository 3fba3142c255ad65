# The targets of .ci/run side by side, with all slices.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    name: ${{ matrix.targets }} ${{ matrix.slice }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        targets: [test-slice in-turn]
        slice: [0, 1, 2, 3, 4]
        include:
          - targets: lint docs wheel
          - targets: test
          - targets: test-hosted
    env:
      SLICE: ${{ matrix.slice }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Allow the user namespaces that `dopt slow` needs
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the S3 server for the tests of shared buckets
        run: |
          "$CONDA/bin/conda" create -q -y -p "$RUNNER_TEMP/weed" --override-channels -c conda-forge seaweedfs
          echo "DOPT_WEED=$RUNNER_TEMP/weed/bin/weed" >> "$GITHUB_ENV"
      - name: Run as root, which some tests need for their network namespaces
        run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.targets }}

  systems:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2022, macos-14]
    env:
      OMP_NUM_THREADS: "1"
      PYTHONUTF8: "1"
    steps:
      - name: Keep the bytes of frozen files
        run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: python -m pip install -c constraints.txt -e ".[recipes,finetune,report,sites,test]"
      - run: python -m pytest -q -ra -n 3 --dist loadfile -m "(not slow or smoke) and not pretrained"
