#!/usr/bin/env bash
# `make openstack-test`: runs test_driver.py. Cinder and os-brick are installed once, into their own environment.
# Usage: test.sh BINARY [pytest's arguments]
set -euo pipefail
MERIDIAN_BIN=$(realpath "${1:?usage: test.sh BINARY}")
shift
cd "$(dirname "$0")"
. ../../.ci/skipped.sh
. ../../.ci/packages.sh
sudo=""
[ "$(id -u)" = 0 ] || sudo="sudo -n"
announce "Running the tests of the Cinder driver as root"
$sudo true && [ -e /dev/fuse ] && [ -e /dev/loop-control ] || skip_test openstack "it needs root, FUSE and loop devices"
if ! hash ssh nbdfuse fusermount3 2>/dev/null || [ ! -x /usr/sbin/sshd ]; then
    install_packages openssh-client openssh-server libnbd-bin fuse3 ||
        skip_test openstack "OpenSSH and nbdfuse can't be installed"
fi
venv="$MERIDIAN_CACHE/openstack"
if ! cmp -s test-requirements.txt "$venv/installed"; then
    echo "Installing Cinder and os-brick into $venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" install -q --no-compile --disable-pip-version-check -r test-requirements.txt
    cp test-requirements.txt "$venv/installed"
fi
exec $sudo env MERIDIAN_BIN="$MERIDIAN_BIN" PYTHONPATH=../../tests/clients \
    "$venv/bin/pytest" -q --tb=short --disable-warnings -p no:cacheprovider test_driver.py "$@"
