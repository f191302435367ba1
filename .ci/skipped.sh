# Sourced by the scripts that run tests. A test that needs a missing tool or privilege is skipped. It adds a line to the
# file $MERIDIAN_SKIPPED, and never counts as passed. If the variable CI is set, a skipped test fails the run.

# Starts an empty list, in the given file.
list_skipped() {
    export MERIDIAN_SKIPPED=$1
    : >"$MERIDIAN_SKIPPED"
}

# Ends a script whose test can't run here. The arguments are the name of the test and the reason. Without a list, the
# exit status is the only report, so it is that of a skipped test in Automake.
skip_test() {
    echo "$1: SKIPPED, not passed: $2" >&2
    [ -n "${MERIDIAN_SKIPPED:-}" ] || exit 77
    echo "$1: $2" >>"$MERIDIAN_SKIPPED"
    exit 0
}

# Prints the list. Fails if it is not empty and CI is set.
report_skipped() {
    sed 's/^/SKIPPED /' "$MERIDIAN_SKIPPED"
    [ ! -s "$MERIDIAN_SKIPPED" ] || [ -z "${CI:-}" ] || { echo "error: no test may be skipped in CI" >&2; return 1; }
}
