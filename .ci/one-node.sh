# shellcheck shell=bash
# Sourced by the scripts that need a running program: starts and stops `meridian server` on the loopback address.

# Starts a node with the keys `admin` and `example-secret` and the bucket `photos`, and waits until it is ready:
# start_node PROGRAM FOLDER. Sets `s3_url` and `rest_url`.
start_node() {
    local program=$1 folder=$2 port
    port=$(free_ports)
    mkdir -p "$folder"
    "$program" server "$folder/data" --address "127.0.0.1:$port" --console-address "127.0.0.1:$((port + 1))" \
        --access-key admin --secret-key example-secret --bucket photos >"$folder/log" 2>&1 &
    node_process=$!
    # shellcheck disable=SC2034 # for the callers
    s3_url="http://127.0.0.1:$port" rest_url="http://127.0.0.1:$((port + 1))"
    local deadline=$((SECONDS + 300))
    until MERIDIAN_READY_FILE="$folder/data/ready.json" "$program" ready >/dev/null 2>&1; do
        if ! kill -0 "$node_process" 2>/dev/null || ((SECONDS > deadline)); then
            echo "error: \`$program server\` did not become ready:" >&2
            tail -n 20 "$folder/log" >&2
            return 1
        fi
        sleep 0.2
    done
}

stop_node() {
    [ -n "${node_process:-}" ] || return 0
    kill "$node_process" 2>/dev/null || true
    wait "$node_process" || true
    node_process=""
}

# Prints the first of ten ports that no socket uses. They lie below those of the tests, which begin at 10000.
free_ports() {
    local first used
    used=$(cat /proc/net/tcp* /proc/net/udp* | awk '$2 ~ /:/ {sub(/.*:/, "", $2); print $2}')
    for first in $(seq 6000 10 8990 | shuf); do
        # shellcheck disable=SC2046 # each port is an argument
        if ! grep -qxFf <(printf '%04X\n' $(seq "$first" $((first + 9)))) <<<"$used"; then
            echo "$first"
            return 0
        fi
    done
    echo "error: no ten ports in a row are free between 6000 and 9000" >&2
    return 1
}
