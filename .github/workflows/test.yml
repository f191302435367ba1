# Runs the main job for each push and pull request. The slow checks run every night, each on a machine of its own.
name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  MERIDIAN_CACHE: /home/runner/.cache/meridian

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      list: ${{ steps.list.outputs.list }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          case "$GITHUB_EVENT_NAME" in
            push | pull_request) list='["main"]' ;;
            *) list=$(make slow-parts) ;;
          esac
          echo "list=$list" >>"$GITHUB_OUTPUT"

  test:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.list) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # Tests mount file systems and create network namespaces, so they run as root in a privileged container.
    container:
      image: rust:1.95-bookworm
      options: --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of upgrades builds an earlier commit
      - uses: actions/cache@v4
        with:
          path: |
            ${{ env.MERIDIAN_CACHE }}
            !${{ env.MERIDIAN_CACHE }}/target/*/incremental
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: ${{ matrix.part }}-
      - uses: mamba-org/setup-micromamba@v2 # installs the servers of the integration tests
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - if: matrix.part == 'main'
        run: bash .ci/run
      - if: matrix.part != 'main'
        run: make test-slow PART=${{ matrix.part }}
