#!/usr/bin/env bash
# Builds programs of the workspace in the dev profile, and shows how much time is left. The arguments are those of
# `cargo build`. The whole workspace is always selected: the features of the dependencies are then those that the tests
# need, and nothing is compiled twice.
#
# Cargo's own bar counts crates, so it is nearly full when half of the time is left. This script weighs each crate by
# .ci/build-seconds, and corrects the estimate by the speed that this machine has shown so far.
set -euo pipefail
. .ci/env.sh
OTHER_CRATE_MS=1100
# Our crates depend on each other, so further cores do not help them.
OWN_CRATES_AT_ONCE=3
# The estimate begins as if the machine had worked for this long at the speed of the table.
PRIOR_MS=60000

# Prints the name of each piece of work when it is done. A piece that needed no work has the suffix " fresh".
work() {
    build_rocksdb_archive
    use_rocksdb_archive
    cargo build --quiet --locked --workspace --message-format=json-render-diagnostics "$@" |
        sed -unE '/"compiler-artifact"/!d; /"custom-build"/d
            s/.*"name":"([^"]*)","src_path".*"fresh":(true|false).*/\1 \2/; s/ true/ fresh/; s/ false//; y/-/_/; p'
}

# Fills `left` with the expected milliseconds of each piece of work.
plan() {
    local name seconds cores groups
    local -A known
    cores=$(nproc)
    while read -r name seconds; do known[$name]=$((seconds * 1000)); done < <(grep -v '^#' .ci/build-seconds)
    if [ ! -f "$(rocksdb_folder)/librocksdb.a" ]; then
        groups=$ROCKSDB_GROUPS
        for name in $(seq "$groups"); do
            left[rocksdb_group_$name]=$((known[rocksdb_groups] / groups / (cores < groups ? cores : groups)))
        done
    fi
    for name in $(cargo tree --quiet --locked -p meridian --no-default-features -e normal,build --prefix none |
        cut -d' ' -f1 | tr - _); do
        left[$name]=$((${known[$name]:-$OTHER_CRATE_MS} / cores))
        [[ $name != meridian* ]] || ((cores <= OWN_CRATES_AT_ONCE)) ||
            left[$name]=$((${known[$name]:-$OTHER_CRATE_MS} / OWN_CRATES_AT_ONCE))
    done
}

# Reads the output of `work`. On a terminal it rewrites one line, and otherwise prints a line every minute.
show_progress() {
    local name state each left_ms done_ms=0 has_read=0 has_fresh=0 has_reported=0 shown=0 every=60 seconds text
    [ ! -t 2 ] || every=2
    SECONDS=0
    while read -r -t 2 name state || { [ $? -gt 128 ] && name=""; }; do
        if [ -n "$name" ]; then
            if [ "$state" = fresh ]; then has_fresh=1; else done_ms=$((done_ms + ${left[$name]:-0})); fi
            unset "left[$name]"
            has_read=1
        else
            has_reported=$has_read
        fi
        ((done_ms == 0)) || has_reported=1
        ((SECONDS >= (shown ? shown + every : 4))) || continue
        # Until cargo has said what is fresh, everything would seem to be left.
        ((has_reported)) || [ -n "${left[rocksdb_group_1]:-}" ] || continue
        shown=$SECONDS left_ms=0
        for each in "${left[@]}"; do left_ms=$((left_ms + each)); done
        seconds=$((left_ms * (SECONDS * 1000 + PRIOR_MS) / (done_ms + PRIOR_MS) / 1000))
        text="$((100 * done_ms / (done_ms + left_ms + 1))) %, about $((seconds / 60 + 1)) min left"
        # While all cores compile, cargo does not report further crates as fresh, so an estimate would be too high.
        ((!has_fresh || done_ms > 0)) || text="the crates that have changed"
        ((left_ms > 0)) || text="the remaining programs"
        if [ -t 2 ]; then printf '\r\033[KBuilding: %s ' "$text"; else echo "Building: $text"; fi >&2
    done
    ((shown == 0)) || printf '%bThe build took %d min %d s.\n' "$([ ! -t 2 ] || echo '\r\033[K')" \
        $((SECONDS / 60)) $((SECONDS % 60)) >&2
}

cargo tree --quiet --locked --offline -p meridian >/dev/null 2>&1 ||
    echo "Downloading the sources of the dependencies ..." >&2
declare -A left
plan
work "$@" | show_progress
