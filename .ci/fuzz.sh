#!/usr/bin/env bash
# Runs the fuzz targets of tests/fuzz, all at once, for FUZZ_SECONDS seconds each (default: 60).
# Usage: .ci/fuzz.sh [build] [TARGET...]
#   build   compiles the targets without running them
# The targets run at the lowest priority. Useful inputs are kept in the cache folder for the next run, and cargo-fuzz is
# installed there once. tests/tests/fuzz_seeds.rs checks the seeds (the inputs in tests/fuzz/seeds) without cargo-fuzz.
set -euo pipefail
cd "$(dirname "$0")/.."
. .ci/env.sh
. .ci/tools.sh
renice -n 19 $$ >/dev/null
only_build=""
if [ "${1:-}" = build ]; then
    only_build=1
    shift
fi
. .ci/skipped.sh
install_tool cargo-fuzz 0.13.1 || skip_test fuzz "cargo-fuzz can't be installed"
export CARGO_TARGET_DIR="$CARGO_TARGET_DIR/fuzz"
triple=$(rustc -vV | sed -n 's/^host: //p')
# Sanitizers need a nightly compiler. Panics, failed checks, hangs and excessive memory are found without them.
"$MERIDIAN_CACHE/tools/bin/cargo-fuzz" build --fuzz-dir tests/fuzz/.programs --sanitizer none --target "$triple"
[ -z "$only_build" ] || exit 0

fuzz() {
    local target=$1 learned="$MERIDIAN_CACHE/fuzz/$1" log status=0
    mkdir -p "$learned"
    log=$(mktemp)
    # Each input may use 1 GiB of memory and run for 300 s. The time limit is high because all targets run at once.
    "$CARGO_TARGET_DIR/$triple/release/$target" "$learned" "tests/fuzz/seeds/$target" -timeout=300 -rss_limit_mb=1024 \
        -max_total_time="${FUZZ_SECONDS:-60}" -artifact_prefix="$learned." >"$log" 2>&1 || status=$?
    if [ "$status" = 0 ]; then
        echo "fuzz: $target: $(grep '^Done' "$log")"
    else
        echo "fuzz: $target FAILED; fix it and add the input to tests/fuzz/seeds/$target:"
        grep -A 2 panicked "$log" || true
        tail -n 6 "$log"
    fi
    rm -f "$log"
    return "$status"
}
export -f fuzz
export triple
targets=("$@")
[ ${#targets[@]} -gt 0 ] || mapfile -t targets < <(ls tests/fuzz/seeds)
printf '%s\n' "${targets[@]}" | xargs -P "${#targets[@]}" -I{} bash -uo pipefail -c 'fuzz {}'
