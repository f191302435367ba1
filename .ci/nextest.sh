#!/usr/bin/env bash
# Runs Rust tests with cargo-nextest, which is installed if it is missing. The arguments are those of `nextest run`.
set -euo pipefail
. .ci/tools.sh
export PATH="$PATH:$MERIDIAN_CACHE/tools/bin"
# nextest only waits for other programs, so it needs no optimised build.
command -v cargo-nextest >/dev/null || install_tool cargo-nextest 0.9.143 --debug
# The number of nodes that may run at once; .config/nextest.toml gives each test its weight in nodes.
export NEXTEST_TEST_THREADS=${NODES_MAX:-$(($(nproc) * 7))}
# Selects the whole workspace, so that the features of dependencies do not change and nothing is rebuilt.
exec cargo nextest run --locked --workspace "$@"
