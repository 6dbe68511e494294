name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-latest
    # The checks with real clients unpack packages of Debian 12.
    container: rust:1-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          # The check of an upgrade builds an earlier commit.
          fetch-depth: 0
      - name: Install the tools
        run: |
          apt-get update
          apt-get install --yes python3-pip python3-venv
          rustup component add clippy rustfmt
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: .ci/full
