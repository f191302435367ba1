# This file is sourced by tests that need containers. It uses a running container engine if there is one. Otherwise, if
# run as root, it installs Docker from Debian and starts an engine with a separate data folder, socket and pid file.
# That engine is stopped at the end of the test. A second test that needs an engine waits until then.
engine_home="${MERIDIAN_CACHE:?}/docker"
engine_wait_s=60
# A Unix socket, so that no port is needed.
engine_socket="$engine_home/docker.sock"

# If no engine is available, stores the reason in engine_missing and returns 1.
start_engine() {
    export PATH="$PATH:/usr/sbin:/sbin"
    if command -v docker >/dev/null && timeout 20 docker info >/dev/null 2>&1; then
        return 0
    fi
    [ "$(id -u)" = 0 ] || { engine_missing="no container engine runs, and only root may start one"; return 1; }
    if ! command -v dockerd >/dev/null || ! command -v iptables >/dev/null; then
        echo "Installing a container engine from Debian: docker.io docker-compose iptables"
        export DEBIAN_FRONTEND=noninteractive
        # apt fails while another apt runs, so this script and .ci/packages.sh take the same lock.
        {
            flock -w 300 9
            apt-get update -qq && apt-get install -y -qq --no-install-recommends docker.io docker-compose iptables
        } 9<.ci >/dev/null 2>&1 ||
            { engine_missing="docker.io could not be installed"; return 1; }
    fi
    mkdir -p "$engine_home"
    exec 8>"$engine_home/lock"
    flock 8
    dockerd --data-root "$engine_home/data" --exec-root "$engine_home/exec" --pidfile "$engine_home/dockerd.pid" \
        -H "unix://$engine_socket" >"$engine_home/dockerd.log" 2>&1 </dev/null 8>&- &
    engine_pid=$!
    export DOCKER_HOST="unix://$engine_socket"
    local waited
    for ((waited = 0; waited < engine_wait_s; waited++)); do
        docker info >/dev/null 2>&1 && return 0
        kill -0 "$engine_pid" 2>/dev/null || break
        sleep 1
    done
    engine_missing="dockerd did not start: $(tail -n 1 "$engine_home/dockerd.log" | cut -c1-300)"
    stop_engine
    return 1
}

# Stops the engine if this script has started it.
stop_engine() {
    [ -n "${engine_pid:-}" ] || return 0
    kill "$engine_pid" 2>/dev/null || true
    wait "$engine_pid" 2>/dev/null || true
    engine_pid=""
    exec 8>&-
}

# Finds docker-compose, as a program or as a plugin of docker.
find_compose() {
    if command -v docker-compose >/dev/null; then
        compose=(docker-compose)
    elif docker compose version >/dev/null 2>&1; then
        compose=(docker compose)
        docker-compose() { docker compose "$@"; }
        export -f docker-compose # The commands in compose/README.md use this name.
    else
        engine_missing="neither docker-compose nor the compose plugin of docker is installed"
        return 1
    fi
}
