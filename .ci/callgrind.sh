#!/usr/bin/env bash
# Counts the instructions of each kernel (a small function on a hot path) under callgrind, and compares the counts with
# .ci/callgrind.baseline:
#   bash .ci/callgrind.sh            fails if a kernel needs over TOLERANCE_PERCENT more instructions than its baseline
#   bash .ci/callgrind.sh --record   replaces the baseline; explain the reason in the commit
# Each kernel is run with N and with 2 N iterations. The difference of the two counts excludes startup and setup.
# Counts do not depend on the load of the machine. Another compiler, processor or profile needs a new baseline.
# The check is skipped with a message if valgrind is missing.
set -euo pipefail
cd "$(dirname "$0")/.."
. .ci/env.sh
use_rocksdb_archive
tolerance=${TOLERANCE_PERCENT:-5}
baseline=.ci/callgrind.baseline
# jemalloc trims its caches every 10 ms. On a busy machine it would therefore trim more often in each iteration, and the
# counts would rise by up to 9 %. These settings switch the trimming off.
export MALLOC_CONF=tcache_gc_incr_bytes:1099511627776,dirty_decay_ms:-1
. .ci/skipped.sh
install_for_tests valgrind
command -v valgrind >/dev/null || skip_test callgrind "valgrind is not installed"
kernels=${KERNELS_BIN:-}
if [ -z "$kernels" ]; then
    # Selects the whole workspace, so that the features of dependencies do not change and nothing is rebuilt.
    cargo build --locked --workspace --example kernels
    kernels="$CARGO_TARGET_DIR/debug/examples/kernels"
fi
made_by="$(rustc --version), $(sed -n 's/^model name.*: //p' /proc/cpuinfo | head -1)"
count() {
    local out
    out=$(valgrind --tool=callgrind --callgrind-out-file=/dev/null "$kernels" "$1" "$2" 2>&1) ||
        { echo "callgrind: $1 failed: $out" >&2; return 1; }
    sed -n 's/.*Collected : *\([0-9]*\).*/\1/p' <<<"$out"
}
measure() {
    local kernel=$1 n once twice
    # Enough iterations to average out the periodic work of the allocator.
    case "$kernel" in
        index-list-page) n=20 ;;
        sigv4-*) n=500 ;;
        *) n=3000 ;;
    esac
    once=$(count "$kernel" "$n") && twice=$(count "$kernel" $((2 * n))) || return 1
    echo "$kernel $(((twice - once) / n))"
}
export -f count measure
export kernels
measured=$(mktemp)
trap 'rm -f "$measured"' EXIT
echo "# Instructions of one run of each kernel, dev profile, $made_by." \
    "Written by .ci/callgrind.sh --record." >"$measured"
"$kernels" | xargs -P "$(nproc)" -I{} bash -euo pipefail -c 'measure {}' | sort >>"$measured"
if [ "${1:-}" = --record ]; then
    cp "$measured" "$baseline"
    cat "$baseline"
    exit 0
fi
judged=1
if ! grep -qF "$made_by" "$baseline"; then
    # The counts are not comparable: hash functions use processor-specific code, and compilers generate different code.
    echo "callgrind: the baseline is from another compiler or processor; differences do not fail the check" >&2
    judged=0
fi
failed=0
while read -r kernel now; do
    [ "$kernel" != "#" ] || continue
    before=$(awk -v kernel="$kernel" '$1 == kernel { print $2 }' "$baseline")
    if [ -z "$before" ]; then
        echo "callgrind: $kernel has no baseline; record it" >&2
        failed=1
        continue
    fi
    change=$(awk -v now="$now" -v before="$before" 'BEGIN { printf "%+.1f", (now / before - 1) * 100 }')
    verdict=ok
    if awk -v change="$change" -v tolerance="$tolerance" 'BEGIN { exit !(change > tolerance) }'; then
        verdict="MORE than $tolerance % over its baseline"
        failed=1
    fi
    printf '%-18s %10d  was %10d  %6s %%  %s\n' "$kernel" "$now" "$before" "$change" "$verdict"
done <"$measured"
exit $((failed * judged))
