# Runs .ci/weekly as root: the tests marked `weekly` in four parts, and the tests of training with the newest libraries.
name: Weekly tests

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  weekly:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - shard: 1/4
          - shard: 2/4
          - shard: 3/4
          - shard: 4/4
          - libraries: newest
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - name: Make room for torch with its CUDA libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: sudo --preserve-env env "PATH=$PATH" .ci/weekly ${{ matrix.libraries }}
        env:
          TEST_SHARD: ${{ matrix.shard }}
