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

# Installs the packages that are missing. Each argument is PROGRAM:PACKAGE, /FILE:PACKAGE, or the name of both a program
# and its package. A failure is not an error, because the tests that need a missing program are skipped.
install_for_tests() {
    local pair sign missing=()
    for pair in "$@"; do
        sign=${pair%:*}
        [[ $sign == /* && -e $sign ]] || PATH="$PATH:/usr/sbin:/sbin" command -v "$sign" >/dev/null ||
            missing+=("${pair#*:}")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    . .ci/packages.sh
    install_packages "${missing[@]}" ||
        echo "warning: could not install ${missing[*]}; the tests that need it are skipped" >&2
}
