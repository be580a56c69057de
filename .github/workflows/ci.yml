name: ci
on:
  push: { branches: [main] }
  pull_request:
  schedule: [{ cron: "0 3 * * 1" }] # what takes minutes: once a week
permissions: { contents: read }
# the event is part of the group, so that a push does not cancel the weekly run
concurrency: { group: "ci-${{ github.event_name }}-${{ github.ref }}", cancel-in-progress: true }

jobs:
  test:
    name: ${{ matrix.system }}, torch ${{ matrix.torch }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest]
        torch: [pinned]
        python: ["3.15"]
        include: # each differs from the jobs above in one of their keys, so it is added to them
          - { system: ubuntu-latest, torch: "2.15.0", python: "3.14" } # the oldest that are allowed
          - { system: ubuntu-24.04-arm, torch: pinned, python: "3.15" }
          - { system: macos-latest, torch: pinned, python: "3.15" }
          - { system: windows-latest, torch: pinned, python: "3.15" }
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version: "${{ matrix.python }}" }
      - uses: astral-sh/setup-uv@v9.0.0
      - if: matrix.torch != 'pinned'
        run: sed -i "s/^torch==.*/torch==${{ matrix.torch }}/" constraints.txt
      # the first comparison in short, which fails if the C++ was not compiled
      - run: >-
          python make.py --pinned bench --compile on --set "tune.lr=[0.1]"
          --set "grid.seed=[0]" --set "grid.nodes=[16]"
      - if: matrix.torch == 'pinned'
        run: python make.py --pinned test
      # without the check of types, since each version of torch declares others
      - if: matrix.torch != 'pinned'
        run: python make.py --pinned quick

  extended:
    name: other backends, installations, terminals and pages
    runs-on: ubuntu-latest
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      - run: python make.py --pinned extended

  platforms:
    name: g++ 11, ARM64 under qemu, MinGW under Wine, and wheels for other platforms
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      - run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends g++-11 g++-aarch64-linux-gnu qemu-user \
            g++-mingw-w64-x86-64-posix wine wine64
      - run: python make.py --pinned platforms

  weekly:
    name: tests that take minutes
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      - run: python make.py --pinned slow

  lowest:
    name: the lowest versions that pyproject.toml allows
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      - run: |
          uv venv --seed
          uv pip install --torch-backend cpu --resolution lowest-direct '.[test,tensorboard,mlflow]'
          .venv/bin/python -m pip check
          .venv/bin/teleport-bench run demo --device cpu --out out
      # warnings of old versions about each other are no errors
      - run: .venv/bin/pytest -q -o filterwarnings=default tests/data tests/execution/test_loggers.py tests/report/test_figures.py tests/suite

  newest:
    name: the newest versions of all libraries
    runs-on: ubuntu-latest
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      # torch as pip installs it on Linux: the build for CUDA, which decides the version of Triton
      - run: |
          uv venv --seed
          uv pip install --no-cache -e '.[test]'
          .venv/bin/python -m pip check
          .venv/bin/python -m pip list
          .venv/bin/teleport-bench run demo --device cpu --compile on --out out
      - run: .venv/bin/pytest -q -n auto --dist worksteal tests

  build:
    name: packages and site
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: { python-version-file: .python-version }
      - uses: astral-sh/setup-uv@v9.0.0
      - run: make dist docs report-check
      - run: python tests/release.py dist
      - uses: actions/upload-artifact@v7
        with: { name: packages, path: dist }
      - uses: actions/upload-artifact@v7
        with: { name: site, path: out/site }
