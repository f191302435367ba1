#!/usr/bin/env bash
# Runs the tests with real clients (tests/clients), and installs what they need.
# SUITE=basic runs those of `make test`, SUITE=integrations the others, and the default is both. FULL=1 adds slow tests.
# Usage: .ci/clients.sh MERIDIAN [pytest's arguments]
set -uo pipefail
export MERIDIAN_BIN=$1 SUITE=${SUITE:-all}
shift

bash .ci/install-test.sh
venv="$MERIDIAN_CACHE/venv-basic"
requirements=(tests/clients/requirements.txt)
if [ "$SUITE" != basic ]; then
    . .ci/install-integrations.sh
    venv="$MERIDIAN_CACHE/venv-integrations"
    requirements+=(tests/clients/requirements-integrations.txt)
fi
if ! cat "${requirements[@]}" | cmp -s - "$venv/installed"; then
    echo "Installing ${requirements[*]} into $venv"
    if ! { python3 -m venv --clear "$venv" &&
        "$venv/bin/pip" install -q --disable-pip-version-check "${requirements[@]/#/--requirement=}"; } >&2; then
        echo "error: the packages of ${requirements[*]} could not be installed" >&2
        rm -rf "$venv"
        exit 1
    fi
    cat "${requirements[@]}" >"$venv/installed"
fi
# Each process has a cluster of its own and runs whole files. They often wait, so there are more than cores:
# twice as many, but only one more if they run browsers and other servers.
[ "$SUITE" = basic ] && jobs=$(($(nproc) * 2)) || jobs=$(($(nproc) + 1))
# The clusters of a run take 16 GB, so only the last run is kept, and only if it fails.
exec "$venv/bin/pytest" -q -rfEs --tb=short -p no:cacheprovider -n "${JOBS:-$jobs}" --dist loadfile \
    --no-loadscope-reorder -o tmp_path_retention_policy=failed -o tmp_path_retention_count=1 tests/clients "$@"
