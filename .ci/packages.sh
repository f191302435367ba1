# Sourced by the scripts that install packages of Debian or Ubuntu.

# Installs the packages that the arguments name, with sudo if the user is not root. sudo can ask for a password only on
# a terminal. If apt fails, this prints the end of its output and returns 1. Without arguments, it only updates the
# lists of packages.
install_packages() {
    local sudo=() log status=0
    [ "$(id -u)" = 0 ] || { [ -t 0 ] && sudo=(sudo); } || sudo=(sudo -n)
    local apt=("${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300)
    log=$(mktemp)
    # `apt-get update` fails while another one runs, so the scripts of a clone lock this folder.
    {
        flock -w 600 9
        "${apt[@]}" update && "${apt[@]}" install -y --no-install-recommends "$@"
    } 9<"$(dirname "${BASH_SOURCE[0]}")" >"$log" 2>&1 || { tail -n 5 "$log" >&2; status=1; }
    rm -f "$log"
    return "$status"
}
