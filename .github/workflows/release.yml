# Builds a tag's release as the artifact `release` of this run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  RELEASE_TAG: ${{ github.ref_name }}

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { what: sources, runner: ubuntu-24.04 }
          - { what: x86_64-unknown-linux-gnu, runner: ubuntu-24.04 }
          - { what: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { what: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm }
          - { what: aarch64-unknown-linux-musl, runner: ubuntu-24.04-arm }
          - { what: aarch64-apple-darwin, runner: macos-15 }
          - { what: x86_64-apple-darwin, runner: macos-15-intel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - if: matrix.what != 'sources'
        run: rustup target add ${{ matrix.what }}
      - run: .ci/release target/files ${{ matrix.what }}
      - run: .ci/try-release target/files
      - uses: actions/upload-artifact@v4
        with:
          name: part-${{ matrix.what }}
          path: target/files/raftmap*

  collect:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          pattern: part-*
          path: target/files
          merge-multiple: true
      - run: .ci/release target/files checksums
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/files
