#!/usr/bin/env bash
# `make check-types`: generates the types of the admin API from the OpenAPI document of a running node, and checks the
# console's sources against them with tsc. The types stay in src/api/openapi.d.ts, where editors find them.
# Usage: .ci/console-types.sh MERIDIAN
set -euo pipefail
. .ci/one-node.sh
bash .ci/console.sh checks
work=$(mktemp -d)
trap 'stop_node; rm -rf "$work"' EXIT
start_node "$1" "$work"
OPENAPI="$rest_url/openapi.json" npm run --silent --prefix node/gateways/console check-types
