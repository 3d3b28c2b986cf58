# Runs every test marked `slow` once a week. The job is not root, so tests that need system packages or network
# namespaces skip.
name: Slow tests

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of mixed versions run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for torch with its CUDA libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: python -m venv .venv-test && .venv-test/bin/pip install -c constraints.txt -e '.[test]'
      - name: Check that the tests of mixed versions will not skip
        run: .venv-test/bin/python -c 'import sys, tests.support.releases as r; sys.exit(r.why_no_released_code() or None)'
      - run: .venv-test/bin/python -m pytest -m slow --durations=10
        env:
          TEST_SHARD: ${{ matrix.shard }}/${{ strategy.job-total }}
