#!/usr/bin/env bash
# `make lint`: installs the linters if they are missing, and runs them (.ci/lint/lint.py).
# Usage: .ci/lint.sh [FOLDER], where FOLDER is the git repository to check. The default is this one.
set -euo pipefail
repository=$(realpath "${1:-$(dirname "$0")/..}")
cd "$(dirname "$0")/.."
. .ci/env.sh
. .ci/packages.sh

venv="$MERIDIAN_CACHE/venv-lint"
install_linters() {
    local missing=()
    command -v shellcheck >/dev/null || missing+=(shellcheck)
    python3 -c 'import venv, ensurepip' 2>/dev/null || missing+=(python3-venv)
    if [ ${#missing[@]} -gt 0 ] && ! install_packages "${missing[@]}"; then
        echo "error: the linters need ShellCheck, and Python 3.11 with venv. Install them, then try again." >&2
        exit 2
    fi
    if ! cmp -s .ci/lint/requirements.txt "$venv/installed"; then
        echo "Installing ruff and mypy into $venv"
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install -q --disable-pip-version-check --requirement .ci/lint/requirements.txt
        cp .ci/lint/requirements.txt "$venv/installed"
    fi
    bash .ci/console.sh checks
}

mkdir -p "$MERIDIAN_CACHE"
{
    flock 8
    install_linters
} 8>"$venv.lock"
export PATH="$venv/bin:$PWD/node/gateways/console/node_modules/.bin:$PATH"
export MYPY_CACHE_DIR="$venv/mypy-cache"
exec python3 -B .ci/lint/lint.py "$repository"
