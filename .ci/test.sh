#!/usr/bin/env bash
# `make test`: runs the Rust tests, then the tests with real clients. The last line of the output is the summary.
set -uo pipefail
. .ci/skipped.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
list_skipped "$work/skipped"
cargo test --locked --workspace --no-run --quiet || exit
began=$SECONDS
status=0

bash .ci/nextest.sh 2>&1 | tee "$work/rust" || status=1
# nextest can't be told at run time that a test was skipped, so it has counted these as passed.
not_passed=$(cut -d' ' -f1 "$MERIDIAN_SKIPPED" | sort -u | wc -l)
bash .ci/clients.sh "$CARGO_TARGET_DIR/debug/meridian" 2>&1 | tee "$work/clients" || status=1

summaries=$(grep -E '^ +Summary ' "$work/rust"; tail -n 1 "$work/clients")
count() { grep -oE "[0-9]+ ($1)" <<<"$summaries" | awk '{n += $1} END {print n + 0}'; }
failed=$(count 'failed|timed out|error')
[ "$status" = 0 ] || [ "$failed" != 0 ] || failed=1 # a runner that crashed prints no summary
sed -n '/^ *Summary /,$p' "$work/rust"
report_skipped || status=1
echo "meridian: $(($(count passed) - not_passed)) passed, $failed failed, $(wc -l <"$MERIDIAN_SKIPPED") skipped" \
    "in $((SECONDS - began)) s"
exit "$status"
