#!/usr/bin/env bash
# Checks the dependencies with cargo-deny, which is installed once in the cache folder. Without an argument, it checks
# licences, bans and sources. With `advisories`, it downloads the database of security advisories and checks those.
set -euo pipefail
. .ci/tools.sh
. .ci/skipped.sh
install_tool cargo-deny 0.19.0
deny() { "$MERIDIAN_CACHE/tools/bin/cargo-deny" --log-level error "$@"; }
if [ "${1:-}" != advisories ]; then
    deny check --hide-inclusion-graph licenses bans sources
elif fetched=$(deny fetch db 2>&1); then
    deny check --disable-fetch advisories
else
    skip_test advisories "their database can't be fetched: $(tail -n 1 <<<"$fetched" | cut -c1-200)"
fi
