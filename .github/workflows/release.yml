# Makes the draft of a release from a tag. HACKING.md, "Make a release", lists the keys and variables that it needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

# No job uses a cache, so that no earlier run can put anything into a release.
env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Compare the tag with Cargo.toml and CHANGELOG.md
        run: deploy/release.sh notes "$GITHUB_REF_NAME"

      - name: Require the public key
        run: cat deploy/minisign.pub

  packages:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      # A binary that is linked against the runner's C library would not start on Debian 12.
      - name: Compile on Debian 12
        run: >
          docker run --rm --volume "$PWD:/rangekv" --workdir /rangekv --env RANGEKV_COMMIT="${GITHUB_SHA::12}"
          "rust:$RUSTUP_TOOLCHAIN-bookworm" ./x dist binary

      # Cargo lists the licences. Installing the package in a chroot needs root.
      - name: Pack, install and run
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          cargo fetch --locked
          sudo --preserve-env env HOME="$HOME" PATH="$PATH" ./x dist packages image verify

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: target/dist/rangekv*
          if-no-files-found: error

  chart-and-manual:
    needs: check
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none

      - run: PATH="$RUNNER_TEMP/bin:$PATH" ./x dist chart manual
        env:
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}

      - uses: actions/upload-artifact@v4
        with:
          name: chart-and-manual
          path: target/dist/rangekv*
          if-no-files-found: error

  # Only this job has secrets, and it runs no code of a dependency.
  publish:
    needs: [packages, chart-and-manual]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true

      - name: Install minisign
        run: sudo apt-get update -qq && sudo apt-get install -y -qq minisign

      - name: Push the images
        if: vars.IMAGE_REPOSITORY != ''
        env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${REPOSITORY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_PASSWORD"
          deploy/release.sh push dist "$REPOSITORY"

      - name: Sign
        env:
          MINISIGN_KEY: ${{ secrets.MINISIGN_KEY }}
        run: deploy/release.sh sign dist <(echo "${MINISIGN_KEY:?}") deploy/minisign.pub

      - name: Upload the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          deploy/release.sh notes "$GITHUB_REF_NAME" > notes.md
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "RangeKV ${GITHUB_REF_NAME#v}" --notes-file notes.md
