#!/usr/bin/env bash
# Checks licences, bans, sources and security advisories with cargo-deny, which is installed once in the cache folder.
# The advisory check downloads a database. If the download fails, that check is reported as skipped.
set -euo pipefail
. .ci/tools.sh
install_tool cargo-deny
deny() { "$MERIDIAN_CACHE/tools/bin/cargo-deny" --log-level error "$@"; }
deny check --hide-inclusion-graph licenses bans sources
if fetched=$(deny fetch db 2>&1); then
    deny check --disable-fetch advisories
else
    echo "advisories: SKIPPED, not passed: their database can't be fetched:" \
        "$(tail -n 1 <<<"$fetched" | cut -c1-200)" >&2
fi
