# The targets of .ci/run side by side, with all slices.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # What `pip install` gives today, which changes without any commit.
  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.x"
      - run: make newest

  checks:
    if: github.event_name != 'schedule'
    name: ${{ matrix.targets }} ${{ matrix.slice }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        targets: [test-slice in-turn]
        slice: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
        include:
          - targets: lint docs wheel
          - targets: test test-rest
          - targets: test-hosted
    env:
      SLICE: ${{ matrix.slice }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Allow the user namespaces that `dopt slow` needs
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the S3 server for the tests of shared buckets, and micromamba for Windows' Python
        run: |
          "$CONDA/bin/conda" create -q -y -p "$RUNNER_TEMP/tools" --override-channels -c conda-forge seaweedfs micromamba
          sudo ln -sf "$RUNNER_TEMP/tools/bin/micromamba" /usr/local/bin/
          echo "DOPT_WEED=$RUNNER_TEMP/tools/bin/weed" >> "$GITHUB_ENV"
      - name: Run as root, which some tests need for their network namespaces
        run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.targets }}

  systems:
    if: github.event_name != 'schedule'
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2022, macos-15]
    env:
      OMP_NUM_THREADS: "1"
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: python -m pip install -c constraints.txt -e ".[recipes,finetune,report,sites,test]"
      - name: Host a run, join it, and export its model
        timeout-minutes: 10
        working-directory: ${{ runner.temp }}
        run: |
          script="$GITHUB_WORKSPACE/tests/windows/train.py"
          mkdir first second
          (cd first && dopt host --bind 127.0.0.1 --machines 2 -- python "$script" 0) &
          host=$!
          until test -f first/dopt_run/invitation; do kill -0 "$host"; sleep 1; done
          (cd second && dopt join "$(cat ../first/dopt_run/invitation)" -- python "$script" 0)
          wait "$host"
          dopt export first/dopt_run model
      - name: Give the tests a second loopback address, and let them fork
        if: runner.os == 'macOS'
        run: |
          sudo ifconfig lo0 alias 127.0.0.2
          echo "OBJC_DISABLE_INITIALIZE_FORK_SAFETY=YES" >> "$GITHUB_ENV"
      - run: python -m pytest -q -ra --timeout 900 -n 3 --dist loadfile -m "(not slow or smoke) and not pretrained"
        env:
          PYTHONUTF8: "1"  # the tests read the repository without naming an encoding
