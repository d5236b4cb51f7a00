name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests build earlier releases, and versions come from tags
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run full
  vulnerabilities:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests build earlier releases, and versions come from tags
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run vulnerabilities
