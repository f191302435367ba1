# Sourced by .ci/clients.sh: installs the browser, the servers and the clients of `make test-integrations`, and sets the
# variables by which the tests find them. The tests of a program that can't be installed are skipped.
. .ci/skipped.sh
export PATH="$PATH:/usr/sbin:/sbin"
install_for_tests s3cmd rclone restic litmus git gcc make rsync vim fio openssl npm nats-server slapd \
    ldapmodify:ldap-utils mkfs.xfs:xfsprogs e2fsck:e2fsprogs qemu-io:qemu-utils nbdinfo:libnbd-bin ss:iproute2 \
    nfs-ls:libnfs-utils bindfs chromium /usr/share/fonts/truetype/dejavu:fonts-dejavu-core
bash .ci/console.sh checks || echo "warning: could not install the tools that check the console" >&2

# Prometheus and promtool check the alert rules. Installing Debian's package would start a server, so the two programs
# are extracted from the package.
export PATH="$PATH:$MERIDIAN_CACHE/tools/bin"
if ! command -v promtool >/dev/null || ! command -v prometheus >/dev/null; then
    unpacked=$(mktemp -d)
    if (cd "$unpacked" && apt-get download prometheus && dpkg-deb -x prometheus_*.deb .) >/dev/null 2>&1; then
        install -D -t "$MERIDIAN_CACHE/tools/bin" "$unpacked"/usr/bin/{promtool,prometheus}
    else
        echo "warning: could not install promtool; the tests of alert rules are skipped" >&2
    fi
    rm -rf "$unpacked"
fi

stores="$MERIDIAN_CACHE/stores"
conda=$(command -v micromamba || command -v mamba || command -v conda)
not_installed=()
install_from_conda() { # FOLDER PACKAGE
    [ -z "$conda" ] || echo "Installing for the tests: $2"
    [ -n "$conda" ] && "$conda" create -y -q -p "$stores/$1" --override-channels -c conda-forge "$2" >/dev/null ||
        { not_installed+=("$2"); return 1; }
}
# Debian lacks these, or its package would start a service.
# Its `mc` is Midnight Commander, so the tests look into $stores first.
for pair in terraform tofu:opentofu vault minio:minio-server mc:minio-client weed:seaweedfs garage mdbook \
    caddy traefik; do
    name=${pair%:*}
    [ -x "$stores/$name/bin/$name" ] || { [ "$name" != mc ] && command -v "$name" >/dev/null; } ||
        install_from_conda "$name" "${pair#*:}"
    export PATH="$PATH:$stores/$name/bin"
done
[ "${FULL:-}" != 1 ] || [ -d "$stores/terraform-aws" ] || install_from_conda terraform-aws terraform-provider-aws

# Debian's packages of these proxies would start a service. So each is unpacked, with the libraries that this machine
# lacks, and a script starts it from there.
unpack_server() { # NAME
    local folder="$stores/$1" packages package libraries
    packages=$(apt-get install --simulate --no-install-recommends "$1" | awk '$1 == "Inst" { print $2 }')
    rm -rf "$folder" && mkdir -p "$folder/bin" || return 1
    (cd "$folder" && xargs apt-get download <<<"$packages") || return 1
    for package in "$folder"/*.deb; do dpkg-deb -x "$package" "$folder" && rm "$package" || return 1; done
    [ -x "$folder/usr/sbin/$1" ] || return 1
    libraries="$folder/usr/lib/$(uname -m)-linux-gnu:$folder/lib/$(uname -m)-linux-gnu"
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$libraries" "$folder/usr/sbin/$1" >"$folder/bin/$1"
    chmod +x "$folder/bin/$1"
}
for name in haproxy nginx; do
    export PATH="$PATH:$stores/$name/bin"
    command -v "$name" >/dev/null || unpack_server "$name" >/dev/null 2>&1 ||
        echo "warning: could not unpack Debian's $name; the tests of its recipe are skipped" >&2
done

export OIDC_MODULES="$stores/oidc-provider-8.8.1"
if [ ! -d "$OIDC_MODULES/node_modules/oidc-provider" ] &&
    ! npm install --silent --ignore-scripts --prefix "$OIDC_MODULES" oidc-provider@8.8.1; then
    echo "warning: could not install oidc-provider with npm; the tests of OpenID Connect are skipped" >&2
fi
# Azurite needs a newer Node.js than Debian has.
export AZURITE_HOME="$stores/azurite-3.37.0"
if [ ! -e "$AZURITE_HOME/node_modules/.bin/azurite-blob" ] && install_from_conda azurite-3.37.0 nodejs=22 &&
    ! PATH="$AZURITE_HOME/bin:$PATH" npm install --silent --ignore-scripts --prefix "$AZURITE_HOME" azurite@3.37.0; then
    echo "warning: could not install azurite with npm; the tests of Azure are skipped" >&2
fi

if [ ${#not_installed[@]} -gt 0 ]; then
    echo "warning: could not install ${not_installed[*]} from conda-forge; the tests that need them are skipped." >&2
    [ -n "$conda" ] || echo "Put micromamba on the PATH, and run this command again. It is a single file and needs" \
        "no root: https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" >&2
fi
