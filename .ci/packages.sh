# Sourced by the scripts that install packages of Debian or Ubuntu.

# Runs a command with sudo if the user is not root. sudo can ask for a password only on a terminal.
as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; elif [ -t 0 ]; then sudo "$@"; else sudo -n "$@"; fi
}

# Says what the next command does with the rights of root: announce WHAT.
announce() {
    if [ "$(id -u)" = 0 ]; then echo "$1 ..."; else echo "$1, with sudo ..."; fi >&2
}

# Installs the packages that the arguments name, after it has said so. If apt fails, this prints the end of its output
# and returns 1. Without arguments, it only updates the lists of packages.
install_packages() {
    local log status=0
    local apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300)
    if [ $# = 0 ]; then announce "Updating apt's lists of packages"; else announce "Installing $* from apt"; fi
    log=$(mktemp)
    # `apt-get update` fails while another one runs, so the scripts of a clone lock this folder.
    {
        flock -w 600 9
        "${apt[@]}" update && "${apt[@]}" install -y --no-install-recommends "$@"
    } 9<"$(dirname "${BASH_SOURCE[0]}")" >"$log" 2>&1 || { tail -n 5 "$log" >&2; status=1; }
    rm -f "$log"
    return "$status"
}

# Adds the suite bookworm-security, which Debian's installer configures and debootstrap does not. Mirrors keep it next
# to the main archive. Returns 1 and changes nothing if this is not Debian 12, or if the suite is configured already or
# can't be read.
add_security_suite() {
    local list=/etc/apt/sources.list.d/bookworm-security.list mirror
    archive_of() { apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $1" | sed -n 1p; }
    mirror=$(archive_of bookworm)
    [ -n "$mirror" ] && [ -z "$(archive_of bookworm-security)" ] && [ ! -e "$list" ] || return 1
    announce "Adding Debian's security updates to the sources of apt, in $list"
    as_root sh -c 'echo "deb $0 bookworm-security main" >"$1"' "${mirror%/}-security" "$list" || return 1
    install_packages || { as_root rm -f "$list"; return 1; }
}
