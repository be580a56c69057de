# Wheels with the compiled C++, for each system, each tested by a short run of the demo.
name: wheels
on:
  push: { tags: ["v*"] }
  workflow_dispatch:
permissions: { contents: read }

jobs:
  wheels:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, ubuntu-24.04-arm, macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 } # the version counts commits
      - uses: astral-sh/setup-uv@v9.0.0
      - uses: pypa/cibuildwheel@v4.0.0
      - uses: actions/upload-artifact@v7
        with: { name: "wheels-${{ matrix.system }}", path: wheelhouse }
