# `CONTRIBUTING.md` describes the scripts that the jobs run.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  # A manual run also publishes the book.
  workflow_dispatch:

permissions:
  contents: read

env:
  # Warnings are errors, so a new release of Rust must not change the result. A `rust-toolchain`
  # file would also bind the users of a clone. Change the container of `linux` with this version.
  RUSTUP_TOOLCHAIN: 1.100.1
  CARGO_INCREMENTAL: 0

defaults:
  run:
    shell: bash

jobs:
  linux:
    name: Linux
    runs-on: ubuntu-24.04
    # The checks with real clients unpack packages of Debian 12.
    container:
      image: rust:1.100.1-bookworm
      # By default, Docker denies the user namespaces and the mounts that `.ci/full` needs.
      options: --privileged
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # Several checks compare with the commit of the last release.
          fetch-depth: 0
      - name: Install the tools
        run: |
          apt-get update
          apt-get install --yes python3-pip python3-venv
          rustup component add clippy rustfmt
          # The checkout belongs to the user of the runner, and the container runs as root.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        uses: mamba-org/setup-micromamba@v2
      - if: github.event_name == 'schedule'
        uses: actions/setup-node@v4
        with:
          node-version: 26
      - if: github.event_name == 'schedule'
        run: .ci/full

  linux-arm:
    name: Linux on ARM
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --workspace --no-fail-fast

  other-systems:
    name: ${{ matrix.name }}
    runs-on: ${{ matrix.image }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: macOS, image: macos-15 }
          - { name: Windows, image: windows-2025 }
    steps:
      # Tests compare files byte by byte.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: >-
          cargo test --locked --no-fail-fast -p quorate -p quorate-sim -p quorate-simulator-tests
          -p quorate-tests -p quorate-unit-tests
      # The tests of these packages use signals and files of Linux.
      - run: cargo build --locked -p quorate-tcp -p quorate-cli
      # This program needs Unix.
      - if: runner.os != 'Windows'
        run: cargo build --locked -p quorate-etcd

  miri:
    name: Miri
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: nightly-2026-12-01
      # The property tests read their earlier failures from files.
      MIRIFLAGS: -Zmiri-disable-isolation
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal -c miri -c rust-src
      - uses: Swatinem/rust-cache@v2
      # Records share pages through the `unsafe` code of `append-only-bytes`. Miri cannot map a
      # file, so it cannot run `src/base/vfs/mapped.rs`.
      - run: cargo miri test --locked -p quorate --lib mvcc::record::tests

  book:
    name: Book
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/full book
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/book/book

  publish-book:
    name: Publish the book
    if: github.event_name == 'workflow_dispatch'
    needs: book
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
