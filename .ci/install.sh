#!/usr/bin/env bash
# Installs missing build dependencies: a C++ compiler, libclang (for the RocksDB bindings) and Rust. With the argument
# `lints`, it also installs rustfmt and clippy.
set -euo pipefail
. .ci/env.sh
. .ci/packages.sh

fail() {
    echo "error: $*" >&2
    exit 2
}
is_recent() { [ "$(printf '%s\n' "$rust_version" "$1" | sort -V | head -1)" = "$rust_version" ]; }
has_rust() { command -v cargo >/dev/null && is_recent "$(rustc --version 2>/dev/null | cut -d' ' -f2)"; }
candidate() { LC_ALL=C apt-cache policy "$1" | sed -n 's/^ *Candidate: \([0-9]\)/\1/p'; }
install() {
    install_packages "$@" ||
        fail "could not install $*. Install a C++ compiler, libclang and Rust $rust_version or newer, then try again."
}

missing=()
command -v c++ >/dev/null || missing+=(g++)
ls /usr/lib/llvm-*/lib/libclang*.so* >/dev/null 2>&1 && ls -d /usr/lib/llvm-*/lib/clang/*/include >/dev/null 2>&1 ||
    missing+=(libclang-dev)
[ -s /etc/ssl/certs/ca-certificates.crt ] || missing+=(ca-certificates)
# On other systems than Debian these paths differ, and the build itself says what is missing.
[ ${#missing[@]} = 0 ] || ! command -v apt-get >/dev/null || install "${missing[@]}"

if ! has_rust && ! command -v rustup >/dev/null; then
    install_packages || fail "Rust $rust_version or newer is missing. Install it with rustup, then try again."
    # Debian 12 has no rustup, but keeps a recent compiler for its browsers. The newest is a security update.
    is_recent "$(candidate rustc-web)" || [ -n "$(candidate rustup)" ] || add_security_suite || true
    if is_recent "$(candidate rustc-web)"; then
        install rustc-web cargo-web
    elif [ -n "$(candidate rustup)" ]; then
        install rustup
    else
        fail "apt offers neither rustup nor Rust $rust_version." \
            "On Debian 12, add the suite bookworm-security to its sources. Otherwise install rustup, then try again."
    fi
fi
if command -v rustup >/dev/null && ! has_pinned_rust; then
    echo "Installing Rust $rust_version ..."
    # If this fails, .ci/env.sh selects the default toolchain.
    rustup toolchain install "$rust_version" --profile minimal -c rustfmt -c clippy --no-self-update &&
        unset RUSTUP_TOOLCHAIN || true
fi
has_rust || fail "Meridian needs Rust $rust_version or newer, and found: $(rustc --version 2>&1 | head -1)"

if [ "${1:-}" = lints ] && ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
    if command -v rustup >/dev/null; then
        rustup component add rustfmt clippy
    else
        install rustfmt-web rust-web-clippy
    fi
fi
