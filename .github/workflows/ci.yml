# Runs .ci/run on GitHub's machines. What is tested is decided there, not here.
name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # A fixed version, so that a new release of Rust can't fail a change that has nothing to do with it.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt

      # It prints each test's time, and ends a test that hangs.
      - name: Install cargo-nextest
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest

      # With micromamba, ./x takes a compiled RocksDB from conda-forge.
      - name: Install micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none
          post-cleanup: none

      - name: Cache the build directory
        uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            target/*
            !target/test-results
            !target/tmp
          key: ubuntu-24.04-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'x', '.ci/run') }}

      # The tests need root for namespaces, loop devices and control groups. Some of them run the binary as another
      # user, who must be able to reach it.
      - name: Run .ci/run
        # Less than the job's limit, so that the results of a run that hangs are still uploaded.
        timeout-minutes: 90
        run: |
          chmod o+x "$HOME"
          sudo --preserve-env env CI=true HOME="$HOME" PATH="$RUNNER_TEMP/bin:$PATH" .ci/run

      # The cache and the upload read these files without root.
      - name: Take back the files of root
        if: always()
        run: sudo chown -R "$(id -u):$(id -g)" . ~/.cargo

      - name: Upload the test results
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-results
          path: target/test-results
          if-no-files-found: ignore
          retention-days: 14
