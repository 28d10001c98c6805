# Builds and publishes the release of a tag. The logic is in the scripts, which also run locally.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      # A release needs every platform. The others finish, so only a failed job has to run again.
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install stable --profile minimal --no-self-update && rustup default stable
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends iproute2 nftables rpm
      - run: deploy/release.sh --tag "$GITHUB_REF_NAME" dist
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: dist
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Each platform gets its own directory, because each has a SHA256SUMS.
      - uses: actions/download-artifact@v8
        with:
          path: parts
      - run: deploy/publish.sh "$GITHUB_REF_NAME" parts/*
        env:
          GH_TOKEN: ${{ github.token }}
