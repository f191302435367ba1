#!/usr/bin/env bash
# Installs the Debian packages that `make test` needs. Those of `make test-integrations` are in install-integrations.sh.
set -euo pipefail
. .ci/skipped.sh

# strace makes syncs fail. fusermount3 lets a user who is not root mount a bucket.
wanted=(curl strace /bin/kill:procps fusermount3:fuse3)
python3 -c 'import venv, ensurepip' 2>/dev/null || wanted+=(python3-venv)
# Only root can cut the power of a loop mount, and the network between nodes.
[ "$(id -u)" != 0 ] || wanted+=(xfs_io:xfsprogs iptables ip:iproute2)
install_for_tests "${wanted[@]}"
