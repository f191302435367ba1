#!/usr/bin/env bash
# `make test-slow`: runs the given make targets one after another, and ends with one line for each.
set -uo pipefail
. .ci/skipped.sh
list=$(mktemp)
trap 'rm -f "$list"' EXIT
list_skipped "$list"
status=0
results=()
for part in "$@"; do
    began=$SECONDS before=$(wc -l <"$list") result=passed
    make --no-print-directory "$part" || { result=FAILED status=1; }
    [ "$result" != passed ] || [ "$(wc -l <"$list")" = "$before" ] || result="SKIPPED in whole or in part"
    results+=("$part: $result, $((SECONDS - began)) s")
done
report_skipped || status=1
printf '%s\n' "${results[@]}"
exit "$status"
