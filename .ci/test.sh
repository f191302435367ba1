#!/usr/bin/env bash
# `make test` (argument `basic`) runs the Rust tests, then the tests with boto3 and the AWS command line.
# `make test-integrations` (argument `integrations`) runs the other tests of tests/clients.
# The last line of the output is the summary.
set -uo pipefail
export SUITE=$1
. .ci/skipped.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
list_skipped "$work/skipped"
failed=0 passed=0

# Runs a command, and adds the numbers in the last line of its output that matches $1 to the totals.
run_and_count() {
    local summary status=0 failures
    "${@:2}" 2>&1 | tee "$work/output" || status=1
    summary=$(grep -E "$1" "$work/output" | tail -n 1)
    count() { grep -oE "[0-9]+ ($1)" <<<"$summary" | awk '{n += $1} END {print n + 0}'; }
    failures=$(count 'failed|exec failed|timed out|error')
    # A runner that crashed, or whose tests do not compile, prints no summary.
    ((passed += $(count passed), failed += failures > 0 ? failures : status))
}

if [ "$SUITE" = basic ]; then
    bash .ci/install-test.sh
    run_and_count '^ +Summary ' bash .ci/nextest.sh
    sed -n '/^ *Summary /,$p' "$work/output" >"$work/rust"
    # nextest can't be told at run time that a test was skipped, so it has counted these as passed.
    ((passed -= $(cut -d' ' -f1 "$MERIDIAN_SKIPPED" | sort -u | wc -l)))
fi
run_and_count '^[0-9]+ [a-z]+.* in [0-9.]+s' bash .ci/clients.sh "$CARGO_TARGET_DIR/debug/meridian"

[ "$SUITE" != basic ] || cat "$work/rust"
status=$((failed > 0))
report_skipped || status=1
echo "The tests took $SECONDS s."
echo "meridian: $passed passed, $failed failed, $(wc -l <"$MERIDIAN_SKIPPED") skipped"
exit "$status"
