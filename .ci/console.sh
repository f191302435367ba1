#!/usr/bin/env bash
# Bundles the web console into node/gateways/console/dist, which the program embeds. It installs Node.js and the
# libraries of the lock file if they are missing. With the argument `checks`, it also installs the tools of the checks.
set -euo pipefail
. .ci/packages.sh

if ! command -v node >/dev/null || ! command -v npm >/dev/null; then
    echo "Installing nodejs npm ..."
    install_packages nodejs npm || {
        echo "error: the console needs Node.js 18 or newer, and npm. Install them, then try again." >&2
        exit 2
    }
fi
cd node/gateways/console
# The file names what is installed: the checksum of the lock file, and whether the tools are included.
record=node_modules/.installed
wanted="$(cksum <package-lock.json) ${1:-}"
if ! grep -qsF "$wanted" "$record"; then
    npm ci --loglevel=error --no-progress "$([ "${1:-}" = checks ] && echo --include=dev || echo --omit=dev)" >/dev/null
    echo "$wanted" >"$record"
fi
node bundle.js
