#!/usr/bin/env bash
# Builds the image `meridian` from an existing binary: image.sh BINARY. When sourced, it only defines `build_image`.
# The Debian base image is pulled from a registry. If no registry can be reached, it is created from Debian packages.
# MERIDIAN_PACKAGES names further Debian packages for the image.
set -euo pipefail

pull_wait_s=60
debian_release=bookworm
debian_base="debian:$debian_release-slim"
local_base="meridian-base:$debian_release"

# Prints the name of an available Debian image; pulls or creates it if necessary.
base_image() {
    local name
    for name in "$debian_base" "$local_base"; do
        docker image inspect "$name" >/dev/null 2>&1 && { echo "$name"; return 0; }
    done
    timeout "$pull_wait_s" docker pull -q "$debian_base" >/dev/null 2>&1 && { echo "$debian_base"; return 0; }
    echo "No registry can be reached: making a Debian image with debootstrap (about a minute)" >&2
    command -v debootstrap >/dev/null ||
        flock -w 300 .ci apt-get install -y -qq --no-install-recommends debootstrap >/dev/null 2>&1
    local root
    root=$(mktemp -d)
    debootstrap --variant=minbase --include=ca-certificates "$debian_release" "$root" >"$root.log" 2>&1 ||
        { echo "error: debootstrap failed: $(tail -n 1 "$root.log")" >&2; rm -rf "$root"; return 1; }
    rm -rf "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/* "$root"/usr/share/{doc,man,locale}/*
    tar -C "$root" -c . | docker import - "$local_base" >/dev/null
    rm -rf "$root" "$root.log"
    echo "$local_base"
}

build_image() {
    local binary=$1 base context
    base=$(base_image)
    context=$(mktemp -d)
    strip -o "$context/meridian" "$binary"
    chmod 0755 "$context/meridian"
    # Uses the classic builder, which every engine includes and which needs no client plugin.
    DOCKER_BUILDKIT=0 docker build -q --target prebuilt --build-arg PREBUILT=meridian --build-arg RUNTIME_BASE="$base" \
        --build-arg PACKAGES="${MERIDIAN_PACKAGES:-}" \
        -t "${MERIDIAN_IMAGE:-meridian}" -f compose/Dockerfile "$context" >/dev/null
    rm -rf "$context"
    docker image inspect "${MERIDIAN_IMAGE:-meridian}" --format 'image {{.Id}}: {{.Size}} bytes'
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
    cd "$(dirname "$0")/.."
    docker info >/dev/null 2>&1 ||
        { echo "error: no container engine responds; start Docker and try again" >&2; exit 1; }
    build_image "${1:?usage: compose/image.sh BINARY}"
fi
