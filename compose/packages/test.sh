#!/usr/bin/env bash
# `make dist-test`: builds the packages and installs the Debian package in a clean container. The test sets up a node as
# compose/packages/README.md describes, stores an object over TLS, and restarts the service under load. It then checks
# that `purge` leaves only the data, and that a new installation can use that data. systemd does not run in the
# container, so the test itself runs the command of the systemd unit, as the user that the unit names.
#
# The test uses a running container engine or starts one (compose/engine.sh). If neither is possible, the test checks
# only the package files. It reports that the other checks were skipped, and why.
set -euo pipefail
binary=$(realpath "${1:?usage: test.sh BINARY}")
cd "$(dirname "$0")/../.."
. compose/engine.sh
. compose/image.sh

ready_wait_s=300 # only to detect hangs: the machine may run other tests
container="meridian-package-test-$$"
work=$(mktemp -d)
started=$SECONDS
fail() {
    docker exec "$container" tail -n 15 /tmp/log >&2 2>/dev/null || true
    echo "packages: FAILED: $1" >&2
    exit 1
}
clean_up() {
    [ -z "${container_runs:-}" ] || docker rm -f "$container" >/dev/null 2>&1
    stop_engine
    rm -rf "$work"
}
trap clean_up EXIT

echo "== the files"
dist="$work/dist"
bash compose/packages/build.sh "$binary" "$dist"
(cd "$dist" && sha256sum --quiet -c SHA256SUMS)
tar -C "$work" -xzf "$dist"/*.tar.gz
program=$(echo "$work"/meridian-*/meridian)
"$program" --version
symbols=$(basename "$dist"/*.debug)
readelf --string-dump=.gnu_debuglink "$program" | grep -qF "$symbols" ||
    fail "the program does not name its debug symbols"
python3 -c 'import json, sys; assert len(json.load(sys.stdin)["components"]) > 100' <"$dist"/*.json
# Let systemd check the unit file that the package installs.
if command -v systemd-analyze >/dev/null; then
    dpkg-deb -x "$dist"/*.deb "$work/unit"
    sed -i "s|^ExecStart=|&$work/unit|" "$work/unit/lib/systemd/system/meridian.service"
    unit_errors=$(systemd-analyze verify --man=no "$work/unit/lib/systemd/system/meridian.service" 2>&1 |
        grep -F meridian.service || true)
    [ -z "$unit_errors" ] || fail "$unit_errors"
fi
# start-node must find the configuration of a single node, and must refuse to choose between several.
mkdir -p "$work/etc/dc-a/dc-a-1" "$work/etc/dc-b/dc-b-1"
start_node() { MERIDIAN_ETC="$work/etc" MERIDIAN_BIN=echo compose/packages/start-node 2>&1 || true; }
start_node | grep -q "has no node.toml" || fail "start-node should report the missing configuration"
touch "$work/etc/dc-a/dc-a-1/node.toml"
[ "$(start_node)" = "node --config $work/etc/dc-a/dc-a-1/node.toml" ] || fail "start-node should find the only node"
touch "$work/etc/dc-b/dc-b-1/node.toml"
start_node | grep -q "name one as MERIDIAN_CONFIG" || fail "start-node should refuse to choose between two nodes"

. .ci/skipped.sh
install_for_tests lintian:lintian
lintian --fail-on error "$dist"/*.deb || fail "lintian finds an error"
[[ "$(dpkg-deb -c "$dist"/*.deb)" = */man1/meridian-server.1.gz* ]] || fail "the package has no manual pages"

skip() { skip_test packages "the installation: $1"; }
start_engine || skip "$engine_missing"
base=$(base_image) || skip "a Debian base image can neither be pulled nor made"

echo "== installation in $base ($((SECONDS - started)) s)"
docker run -d --init --name "$container" -p 127.0.0.1::9000 "$base" sleep infinity >/dev/null
container_runs=1
inside() { docker exec "$container" "$@"; }
# Lists the container's files, except those that a purge may leave: the contents of /var/lib/meridian, logs, caches, the
# records of dpkg and apt, and the backups of the user database.
files() {
    inside find / -xdev \( -path /proc -o -path /sys -o -path /tmp -o -path /var/lib/dpkg \
        -o -path /var/log -o -path /var/cache \
        -o -path /var/lib/apt -o -path /var/lib/meridian/\* -o -path /etc/\*- \) -prune -o -print | sort
}
inside sh -c '[ -e /etc/ssl/certs/ca-certificates.crt ] || { apt-get update && apt-get install -y ca-certificates; }' \
    >/dev/null
files >"$work/before"
docker cp "$dist"/*.deb "$container:/tmp/meridian.deb" >/dev/null
install_package() {
    inside env DEBIAN_FRONTEND=noninteractive dpkg -i /tmp/meridian.deb >"$work/dpkg" 2>&1 ||
        fail "dpkg: $(cat "$work/dpkg")"
}
began=$SECONDS
install_package
[ "$(inside stat -c '%U %a' /etc/meridian /var/lib/meridian | sort -u)" = "meridian 700" ] ||
    fail "the directories must belong to the user meridian and have mode 700"
inside test -e /etc/systemd/system/multi-user.target.wants/meridian.service || fail "the service is not enabled"

# Runs the command of the systemd unit with the unit's environment and user, and waits until the node is ready.
start_service() {
    inside sh -c '
        unit=/lib/systemd/system/meridian.service
        export $(sed -n "s/^Environment=//p" $unit)
        command=$(sed -n "s/^ExecStart=//p" $unit)
        exec setpriv --reuid meridian --regid meridian --clear-groups --no-new-privs \
            sh -c "umask 077; exec $command" >>/tmp/log 2>&1' &
    local waited
    for ((waited = 0; waited < ready_wait_s; waited++)); do
        inside meridian ready >/dev/null 2>&1 && return 0
        sleep 1
    done
    fail "the node did not get ready"
}
stop_service() {
    inside sh -c 'kill $(cat /proc/[0-9]*/stat 2>/dev/null | sed -n "s/^\([0-9]*\) (meridian).*/\1/p")'
    local waited
    for ((waited = 0; waited < ready_wait_s; waited++)); do
        inside sh -c 'cat /proc/[0-9]*/stat 2>/dev/null | grep -q "(meridian)"' || return 0
        sleep 1
    done
    fail "the node did not stop"
}

echo "== two commands, and an object over TLS ($((SECONDS - started)) s)"
# These commands follow compose/packages/README.md. Clients reach the container's published port as `localhost`.
inside meridian init --dir /etc/meridian --datacenters 1 --tls --address localhost >/dev/null
[ -z "$(inside find /etc/meridian ! -user meridian)" ] ||
    fail "the files that init writes should belong to the owner of /etc/meridian"
start_service
inside meridian status >/dev/null || fail "'meridian status' should find the cluster in /etc/meridian"
inside meridian user create ann --access-key ANNEXAMPLEKEY --secret-key ann-example-secret >/dev/null
docker cp "$container:/etc/meridian/ca/ca.pem" "$work/ca.pem" >/dev/null
port=$(docker port "$container" 9000/tcp | sed -n '1s/.*://p')
s3_once() {
    curl -fsS --cacert "$work/ca.pem" --aws-sigv4 aws:amz:dc-a:s3 \
        -u ANNEXAMPLEKEY:ann-example-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
s3() { s3_once --retry 5 --retry-connrefused "$@"; }
s3 -X PUT "https://localhost:$port/photos"
s3 -T LICENSE "https://localhost:$port/photos/licence"
s3 "https://localhost:$port/photos/licence" | cmp - LICENSE
echo "installed, stored and read after $((SECONDS - began)) s"

echo "== a restart under load ($((SECONDS - started)) s)"
# There is no other node, so a client waits until the service is back and then repeats a failed request once.
with_one_retry() {
    s3_once "$@" 2>/dev/null && return
    until [ -e "$work/restarted" ] || [ ! -d "$work" ]; do sleep 0.1; done
    s3_once "$@"
}
client() { # client NAME: writes and reads objects, and records their keys in a file
    local number after=0
    for ((number = 0; after < 3; number++)); do
        [ ! -e "$work/restarted" ] || after=$((after + 1))
        with_one_retry -X PUT -d "$1-$number" "https://localhost:$port/photos/$1-$number" || return
        echo "$1-$number" >>"$work/written-$1"
        [ "$(with_one_retry "https://localhost:$port/photos/$1-$number")" = "$1-$number" ] || return
        sleep 0.2
    done
}
clients=()
for name in a b c; do
    client "$name" &
    clients+=($!)
done
until [ -s "$work/written-a" ] || ! kill -0 "${clients[0]}" 2>/dev/null; do sleep 0.1; done
stop_service
start_service
touch "$work/restarted"
for pid in "${clients[@]}"; do wait "$pid" || fail "a request failed after its retry"; done
for key in $(cat "$work"/written-*); do
    [ "$(s3 "https://localhost:$port/photos/$key")" = "$key" ] || fail "$key is lost"
done
echo "$(cat "$work"/written-* | wc -l) objects written, none lost"

echo "== purge, and a new installation ($((SECONDS - started)) s)"
stop_service
inside dpkg --purge meridian >"$work/dpkg" 2>&1 || fail "purge: $(cat "$work/dpkg")"
files >"$work/after"
left=$(comm -13 "$work/before" "$work/after")
[ "$left" = /var/lib/meridian ] || fail "purge should leave the data only, not: $left"
install_package
start_service
s3 "https://localhost:$port/photos/licence" | cmp - LICENSE
stop_service
echo "packages: passed in $((SECONDS - started)) s"
