#!/usr/bin/env bash
# `make test` (argument `basic`) runs the Rust tests, then the tests with boto3 and the AWS command line.
# `make test-integrations` (argument `integrations`) runs the other tests of tests/clients.
# The last line of the output is the summary.
set -uo pipefail
export SUITE=$1
. .ci/skipped.sh
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; rm -rf "$work"' EXIT
list_skipped "$work/skipped"
failed=0 passed=0
nextest_summary='^ +Summary '
pytest_summary='^[0-9]+ [a-z]+.* in [0-9.]+s'

# Adds the numbers of a test runner to the totals: add_results EXIT_STATUS OUTPUT PATTERN_OF_ITS_SUMMARY
add_results() {
    local summary failures
    summary=$(grep -aE "$3" "$2" | tail -n 1)
    count() { grep -oE "[0-9]+ ($1)" <<<"$summary" | awk '{n += $1} END {print n + 0}'; }
    failures=$(count 'failed|exec failed|timed out|error')
    # A runner that crashed prints no summary.
    ((passed += $(count passed), failed += failures > 0 ? failures : $1 != 0))
}

if [ "$SUITE" = basic ]; then
    bash .ci/install-test.sh
    bash .ci/nextest.sh --no-run || exit
    # The other tests often wait, and the simulation uses that time.
    nice -n 19 bash .ci/nextest.sh -E 'binary(clusters)' >"$work/simulation" 2>&1 &
    simulation=$!
    bash .ci/nextest.sh -E 'not binary(clusters)' 2>&1 | tee "$work/rust"
    add_results $? "$work/rust" "$nextest_summary"
    # nextest can't be told at run time that a test was skipped, so it has counted these as passed.
    ((passed -= $(cut -d' ' -f1 "$MERIDIAN_SKIPPED" | sort -u | wc -l)))
fi
bash .ci/clients.sh "$CARGO_TARGET_DIR/debug/meridian" 2>&1 | tee "$work/clients"
add_results $? "$work/clients" "$pytest_summary"
if [ "$SUITE" = basic ]; then
    echo "Waiting for the simulation ..."
    wait "$simulation"
    add_results $? "$work/simulation" "$nextest_summary"
    cat "$work/simulation"
    sed -n '/^ *Summary /,$p' "$work/rust"
fi

status=$((failed > 0))
report_skipped || status=1
echo "The tests took $SECONDS s."
echo "meridian: $passed passed, $failed failed, $(wc -l <"$MERIDIAN_SKIPPED") skipped"
exit "$status"
