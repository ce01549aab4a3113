name: Run .ci/run
description: Installs the tools, runs .ci/run as root, and uploads the results of a failure.

inputs:
  arguments:
    description: The arguments of ./x. Without any, CI's checks run.
    default: ""
  first-seed:
    description: The first seed of the long tier.
    default: "1"
  name:
    description: Names the uploaded results.
    required: true

runs:
  using: composite
  steps:
    # A fixed version, so that a new release of Rust can't fail a change that has nothing to do with it.
    - name: Install Rust
      shell: bash
      run: |
        rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt
        echo RUSTUP_TOOLCHAIN=1.100.1 >> "$GITHUB_ENV"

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
          !target/soak
          !target/tmp
        # The first job that ends fills a key for good, and only the slice `release` compiles RocksDB.
        key: ubuntu-24.04-${{ inputs.name == 'release' && 'release' || 'tests' }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'x', '.ci/run', '.github/actions/run/action.yml') }}

    # The tests need root for namespaces, loop devices and control groups. Some of them run the binary as another
    # user, who must be able to reach it. The time limit is less than the job's, so that a run that hangs has results.
    - name: Run .ci/run
      shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
        RANGEKV_FIRST_SEED: ${{ inputs.first-seed }}
      run: |
        chmod o+x "$HOME"
        sudo --preserve-env env HOME="$HOME" PATH="$RUNNER_TEMP/bin:$PATH" timeout 90m .ci/run $ARGUMENTS

    # The cache and the upload read these files without root.
    - name: Take back the files of root
      if: always()
      shell: bash
      run: sudo chown -R "$(id -u):$(id -g)" . ~/.cargo

    - name: Upload the test results
      if: failure()
      uses: actions/upload-artifact@v4
      with:
        name: test-results-${{ inputs.name }}
        path: |
          target/test-results
          target/soak
          tests/fuzz/artifacts
        if-no-files-found: ignore
        retention-days: 14
