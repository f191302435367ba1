#!/usr/bin/env bash
# `make test`: runs the Rust tests and the tests with real clients. The last line of the output is the summary.
set -uo pipefail
. .ci/skipped.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
list_skipped "$work/skipped"
cargo test --locked --workspace --no-run --quiet || exit
began=$SECONDS
status=0

# The two run at the same time: the Rust tests mostly wait for timeouts, and the clients mostly compute.
# A background job ignores Ctrl-C unless the signal is reset.
env --default-signal=INT bash .ci/clients.sh "$CARGO_TARGET_DIR/debug/meridian" >"$work/clients" 2>&1 &
clients=$!
bash .ci/nextest.sh 2>&1 | tee "$work/rust" || status=1
wait "$clients" || status=1
cat "$work/clients"
# nextest can't be told at run time that a test was skipped, so it has counted these as passed.
not_passed=$(grep -v '^[^ ]*\.py' "$MERIDIAN_SKIPPED" | cut -d' ' -f1 | sort -u | wc -l)

summaries=$(grep -E '^ +Summary ' "$work/rust"; tail -n 1 "$work/clients")
count() { grep -oE "[0-9]+ ($1)" <<<"$summaries" | awk '{n += $1} END {print n + 0}'; }
failed=$(count 'failed|timed out|error')
[ "$status" = 0 ] || [ "$failed" != 0 ] || failed=1 # a runner that crashed prints no summary
sed -n '/^ *Summary /,$p' "$work/rust"
report_skipped || status=1
echo "meridian: $(($(count passed) - not_passed)) passed, $failed failed, $(wc -l <"$MERIDIAN_SKIPPED") skipped" \
    "in $((SECONDS - began)) s"
exit "$status"
