#!/usr/bin/env bash
# `make compose-test`: runs the commands of the tour in compose/README.md and checks their results.
#
# The script uses a running container engine or starts one (compose/engine.sh). If neither is possible, the test is
# reported as skipped with the reason. Ports are published on a separate loopback address, to avoid conflicts with a
# running cluster. Containers have fixed names, so the tour must not be running at the same time.
set -euo pipefail
cd "$(dirname "$0")/.."
. compose/engine.sh
. compose/image.sh

section_wait_s=900 # only to detect hangs: the machine may run other tests
binary="${1:?usage: compose/test.sh BINARY}"
export MERIDIAN_IMAGE=meridian:test COMPOSE_PROJECT_NAME=meridian-test COMPOSE_INTERACTIVE_NO_CLI=1
export COMPOSE_HTTP_TIMEOUT=600 # stopping nine containers on a busy machine takes longer than the default of 60 s
MERIDIAN_PUBLISH="127.$((RANDOM % 250 + 2)).$((RANDOM % 250 + 2)).1"
export MERIDIAN_PUBLISH
file=compose/three-datacenters.yml
started=$(date +%s)
elapsed() { echo "$(($(date +%s) - started)) s"; }

. .ci/skipped.sh
skip() { skip_test compose "$1"; }
fail() {
    echo "compose: FAILED after $(elapsed): $1" >&2
    for node in $(docker ps -a --filter name='^dc-[abc]-[0-9]$' --format '{{.Names}}' | sort); do
        echo "-- the last lines of $node:" >&2
        docker logs --tail 15 "$node" 2>&1 | cut -c1-400 >&2 || true
    done
    echo "compose: FAILED: $1" >&2 # repeated, because the end of the output is read first
    exit 1
}
clean_up() {
    [ -n "${compose:-}" ] && "${compose[@]}" -f "$file" down -v --remove-orphans >/dev/null 2>&1
    stop_engine
}
trap clean_up EXIT

# Checks that only the `init` container has access to all secrets. Each node has its own container volume, which holds
# the node's own key. This check needs no container engine.
for each in compose/three-*.yml; do
    [ "$(grep -c -- '- cluster:' "$each")" = 1 ] || fail "$each gives a node the secrets of the whole cluster"
done
start_engine || skip "$engine_missing"
find_compose || skip "$engine_missing"
[ -z "$(docker ps -q --filter name='^dc-[abc]-[0-9]$')" ] ||
    skip "containers named dc-a-1 … are already running: is the tour up?"
base_image >/dev/null || skip "a Debian base image can neither be pulled nor made"
build_image "$binary"

echo "== the default command, with the variables of MinIO ($(elapsed))"
single=$(docker run -d --rm -p 127.0.0.1::9000 -e MINIO_ROOT_USER=admin -e MINIO_ROOT_PASSWORD=example-secret \
    -e MINIO_DEFAULT_BUCKETS=photos "${MERIDIAN_IMAGE:-meridian}")
url="http://$(docker port "$single" 9000/tcp | head -1)"
s3() {
    curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u admin:example-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
result=0
curl -fs --retry 60 --retry-delay 1 --retry-all-errors "$url/minio/health/live" &&
    s3 -T LICENSE "$url/photos/licence" && s3 "$url/photos/licence" | cmp - LICENSE &&
    docker exec "$single" sh -c 'meridian ready && test -s /etc/ssl/certs/ca-certificates.crt' || result=1
docker stop "$single" >/dev/null
[ "$result" = 0 ] || fail "the image should serve by itself, and have the CA certificates"

for each in compose/three-*.yml; do "${compose[@]}" -f "$each" config -q || fail "$each is not accepted"; done

# Extracts the shell blocks of the tour, one script per section. Later sections use the definitions of section 2.
tour=$(mktemp -d)
awk -v to="$tour" \
    '/^## /{section++} /^```sh$/{inside=1; next} /^```$/{inside=0} inside{print > (to "/" section ".sh")}' \
    compose/README.md
sed -n '/^at=/p;/^keys=/s/$/ || true/p;/^s3()/p' "$tour/2.sh" >"$tour/definitions.sh" # section 7 starts without keys
shown="$tour/shown"
run_section() {
    echo "== section $1 of the tour ($(elapsed))"
    local definitions=/dev/null
    [ "$1" -gt 2 ] && definitions="$tour/definitions.sh"
    timeout "$section_wait_s" bash -euo pipefail -c '. "$1"; . "$2"' tour "$definitions" "$tour/$1.sh" >"$shown" 2>&1 ||
        fail "section $1: $(tail -n 5 "$shown")"
    sed 's/^/   /' "$shown"
}
expect() { grep -q -e "$1" "$shown" || fail "section $2 should have shown: $1"; }
# Usage: within MAX TEXT SECTION. Checks that the duration printed after TEXT is at most MAX seconds. The limits are
# high enough for a busy machine.
within() {
    local seconds
    seconds=$(sed -n "s/.*$2 \([0-9]*\) s.*/\1/p" "$shown")
    [ -n "$seconds" ] && [ "$seconds" -le "$1" ] || fail "section $3: \"$2\" took ${seconds:-?} s, more than $1"
}
count() { grep -c -e "$1" "$shown" || true; }

run_section 1
[ "$(count serves)" = 3 ] || fail "three datacenters should serve"
[ "$(docker exec dc-a-1 find /cluster -name '*.key')" = /cluster/tls/node.key ] ||
    fail "dc-a-1 should see only its own key"
run_section 2
expect "one write crosses" 2
run_section 3 # requests use --fail: a failure on either side of the network partition ends the section
expect "the links to and from dc-a lag" 3
run_section 4
within 60 "healed in" 4
winners=$(grep -E '^dc-[ab] says 20$' "$shown" | sort | uniq -c | awk '{print $1}')
[ "$winners" = 3 ] || fail "three datacenters should show one winner, not: $(grep says "$shown")"
[ "$(count both-)" = 20 ] || fail "twenty concurrent writes should be listed as lost, not $(count both-)"
expect "OK" 4
run_section 5
expect "dc-c sleeps" 5

# All datacenters must list the same objects with the same content.
. "$tour/definitions.sh"
for dc in dc-a:9000 dc-b:9100 dc-c:9200; do
    url="http://$at:${dc#*:}/tour"
    s3 "${dc%:*}" "$url?list-type=2" >"$tour/${dc%:*}.list" || fail "$dc does not list"
done
cmp "$tour/dc-a.list" "$tour/dc-b.list" && cmp "$tour/dc-a.list" "$tour/dc-c.list" ||
    fail "the datacenters list different objects"
[ "$(grep -o '<Key>' "$tour/dc-a.list" | wc -l)" = 41 ] || fail "41 objects should be there: $(cat "$tour/dc-a.list")"
memory=$(docker stats --no-stream --format '{{.Name}} {{.MemUsage}}' dc-a-1 dc-b-1 dc-c-1)
echo "   memory: $(echo "$memory" | tr '\n' ' ')"
run_section 6
file=compose/three-by-three.yml
run_section 7
within 120 "without dc-a-2 in" 7
[ "$(count '^before [0-9]*$')" = 20 ] || fail "twenty objects should be read without dc-a-2"
[ "$(grep -E '^dc-[ab] says 20$' "$shown" | sort | uniq -c | awk '{print $1}')" = 3 ] ||
    fail "three datacenters of three nodes should show one winner, not: $(grep says "$shown")"
expect "OK" 7
rm -rf "$tour"
echo "compose: passed in $(elapsed)"
