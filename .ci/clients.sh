#!/usr/bin/env bash
# Tests real clients against a cluster of three datacenters (tests/clients): installs the clients, runs the tests and
# prints a summary. FULL=1 includes slow tests. Clients that can't be installed are reported as skipped.
# Usage: .ci/clients.sh MERIDIAN [pytest's arguments]
set -uo pipefail
export MERIDIAN_BIN=$1
shift
venv="$MERIDIAN_CACHE/clients-venv"
requirements=tests/clients/requirements.txt
summary="$CARGO_TARGET_DIR/clients-summary"

missing=()
command -v python3 >/dev/null && python3 -c 'import venv, ensurepip' 2>/dev/null || missing+=(python3-venv)
for name in s3cmd rclone restic litmus git gcc make rsync vim fio; do
    command -v "$name" >/dev/null || missing+=("$name")
done
install_packages() { # The arguments are names of Debian packages.
    local sudo=""
    [ "$(id -u)" = 0 ] || sudo="sudo -n"
    export DEBIAN_FRONTEND=noninteractive
    # apt fails while another apt runs, so this script and compose/engine.sh take the same lock.
    {
        flock -w 300 9
        $sudo apt-get update -qq && $sudo apt-get install -y -qq --no-install-recommends "$@"
    } 9<.ci >/dev/null 2>&1
}
if [ ${#missing[@]} -gt 0 ]; then
    echo "Installing for the clients' tests: ${missing[*]}"
    if ! install_packages "${missing[@]}"; then
        echo "warning: could not install ${missing[*]}; the tests that need it are skipped" >&2
    fi
fi
# promtool checks the alert rules. Installing Debian's package would also start a Prometheus server, so only promtool is
# extracted from the package.
tools="$MERIDIAN_CACHE/tools/bin"
export PATH="$PATH:$tools"
if ! command -v promtool >/dev/null; then
    unpacked=$(mktemp -d)
    if (cd "$unpacked" && apt-get download prometheus && dpkg-deb -x prometheus_*.deb .) >/dev/null 2>&1; then
        install -D "$unpacked/usr/bin/promtool" "$tools/promtool"
    else
        echo "warning: could not install promtool; the tests of alert rules are skipped" >&2
    fi
    rm -rf "$unpacked"
fi
# The web console is tested in a real browser, and its code is type-checked with tsc.
if ! command -v chromium >/dev/null || ! command -v tsc >/dev/null; then
    echo "Installing for the tests of the console: chromium, node-typescript"
    if ! install_packages chromium fonts-dejavu-core node-typescript; then
        echo "warning: could not install chromium and node-typescript; the tests of the console are skipped" >&2
    fi
fi
if ! cmp -s "$requirements" "$venv/installed"; then
    echo "Installing the clients of $requirements into $venv"
    if ! { python3 -m venv --clear "$venv" &&
        "$venv/bin/pip" install -q --disable-pip-version-check -r "$requirements"; } >&2; then
        echo "clients: skipped, the packages of $requirements could not be installed" | tee "$summary"
        rm -rf "$venv"
        exit 0
    fi
    cp "$requirements" "$venv/installed"
fi
log=$(mktemp)
trap 'rm -f "$log"' EXIT
"$venv/bin/pytest" -q -rfEs --tb=short -p no:cacheprovider tests/clients "$@" 2>&1 | tee "$log"
status=${PIPESTATUS[0]}
echo "clients: $(tail -1 "$log" | sed 's/=//g; s/^ *//')" | tee "$summary"
exit "$status"
