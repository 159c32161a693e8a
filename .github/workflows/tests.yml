name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    if: github.event_name != 'schedule'
    name: ${{ matrix.os }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, windows-latest, macos-latest]
        python: ["3.11", "3.14"]
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
      - name: Generate a video after a plain installation
        run: |
          python -m pip install --constraint constraints.txt .
          demo-t2v generate "a dog runs in the park" --device cpu
      - name: Install the test dependencies
        run: python -m pip install --constraint constraints.txt --editable ".[dev]"
      - name: Run the tests
        run: python -m pytest --numprocesses auto --dist loadfile

  unpinned:
    name: Newest Python and dependencies
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    env:
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14" # the newest release with wheels of Ray
          check-latest: true
      - name: Install the wheel and run the main commands
        run: python scripts/newest_versions.py .venv
      - name: Install the test dependencies
        run: .venv/bin/python -m pip install --editable ".[dev]"
      - name: Install the reference implementations, without pinning the environment
        run: make --assume-old=.venv/.dev .venv/.references
      - name: Run all tests, including the slow ones
        # The full-size conversion writes more than the 14 GB of disk that a runner guarantees.
        run: >-
          .venv/bin/python -m pytest --numprocesses auto --dist loadfile -m ""
          --deselect tests/weights/test_full_size.py::test_full_size_conversion_is_complete_and_uses_little_memory

  parity:
    name: Parity with the official code
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
      - name: Clone the official code
        run: |
          git clone https://github.com/PR-Ryan/DEMO ../DEMO-official
          git -C ../DEMO-official checkout 3f923e9
      - run: make parity OFFICIAL=../DEMO-official

  ci:
    name: Lint, docs, demo and slow tests
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
      - run: bash .ci/run
