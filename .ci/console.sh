#!/usr/bin/env bash
# Installs Node.js and npm if they are missing; node/build.rs bundles the web console with them. With the argument
# `checks`, it also installs the console's libraries and the tools of its checks, beside its sources.
set -euo pipefail
. .ci/packages.sh

if ! command -v node >/dev/null || ! command -v npm >/dev/null; then
    install_packages nodejs npm || {
        echo "error: the console needs Node.js 18 or newer, and npm. Install them, then try again." >&2
        exit 2
    }
fi
[ "${1:-}" = checks ] || exit 0
cd node/gateways/console
if ! cmp -s package-lock.json node_modules/.installed; then
    npm ci --loglevel=error --no-progress --include=dev >/dev/null
    cp package-lock.json node_modules/.installed
fi
