# Sourced by the Makefile and .ci/run: sets the paths of the build folder and of the RocksDB archive. Both are in one
# cache folder outside the clone, so that a fresh clone reuses earlier builds.
# After rustup has installed Rust, the current shell does not have cargo on its PATH yet.
command -v cargo >/dev/null || [ ! -f "$HOME/.cargo/env" ] || . "$HOME/.cargo/env"
export MERIDIAN_CACHE="${MERIDIAN_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/meridian}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$MERIDIAN_CACHE/target}"
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
export ROCKSDB_GROUPS=10
# A login shell may open only 1024 files, and some tests hold more connections than that.
ulimit -Sn "$(ulimit -Hn)" 2>/dev/null || true

rust_version=$(sed -n 's/^channel = "\(.*\)"/\1/p' "$(dirname "${BASH_SOURCE[0]}")/../rust-toolchain.toml")
has_pinned_rust() { [ -d "$(echo "${RUSTUP_HOME:-$HOME/.rustup}/toolchains/$rust_version"-*)" ]; }
# Where rustup can't download the pinned toolchain, its default is used.
if [ -z "${RUSTUP_TOOLCHAIN:-}" ] && ! has_pinned_rust && default_rust=$(rustup default 2>/dev/null); then
    export RUSTUP_TOOLCHAIN=${default_rust%% *}
fi

# The functions for RocksDB take a level of the C++ compiler's option -O. The default is that of the dev profile.
rocksdb_folder() { echo "$MERIDIAN_CACHE/rocksdb/$rocksdb_version-lz4-zstd-$(uname -m)-O${1:-1}"; }

# Compiles RocksDB once. Later builds only link the archive.
build_rocksdb_archive() {
    local folder
    folder=$(rocksdb_folder "$@")
    [ ! -f "$folder/librocksdb.a" ] || return 0
    echo "Compiling RocksDB once, into $folder ..." >&2
    mkdir -p "$folder" && bash .ci/rocksdb.sh "$folder/librocksdb.a" "${1:-1}"
}

# Makes cargo compile what differs from the clone that has used the build folder last. Cargo compares only modification
# times, so it would otherwise run the code of that other clone, or compile everything in a fresh clone.
discard_builds_of_other_clones() {
    local record="$CARGO_TARGET_DIR/last-clone" last
    last=$(cat "$record" 2>/dev/null || true)
    [ "$last" != "$PWD" ] || return 0
    copy_modification_times "$last"
    # Cargo knows the inputs outside a crate's folder by absolute paths, which still lead to the other clone.
    if [ -n "$last" ]; then
        find "$CARGO_TARGET_DIR" -path '*/.fingerprint/meridian-*/dep-*' -exec grep -qF "$last/" {} \; -delete
    fi
    mkdir -p "$CARGO_TARGET_DIR" && echo "$PWD" >"$record"
}

# Gives each file and folder the modification time that it has in the clone $1 if it is equal there, and otherwise the
# current time. A source file that compiles the path of its clone into a program counts as different.
copy_modification_times() {
    local path other
    find . \( -name .git -o -name node_modules \) -prune -o -print0 | while IFS= read -r -d '' path; do
        other="${1:-/nonexistent}/$path"
        if [ -d "$path" ] && [ -d "$other" ] && [ "$(ls -A "$path")" = "$(ls -A "$other")" ]; then
            touch -r "$other" "$path"
        elif [ -f "$path" ] && cmp -s "$path" "$other" && ! grep -q CARGO_MANIFEST_DIR "$path"; then
            touch -r "$other" "$path"
        else
            touch -c "$path"
        fi
    done
}

# Sets the commit that `meridian --version` prints. A new value causes a recompilation, so only release builds call this
# function.
name_commit() {
    MERIDIAN_COMMIT=$(git describe --always --abbrev=12 --exclude='*' --dirty=+changes 2>/dev/null || true)
    export MERIDIAN_COMMIT
}

use_rocksdb_archive() {
    local folder
    folder=$(rocksdb_folder "$@")
    [ ! -f "$folder/librocksdb.a" ] || export ROCKSDB_LIB_DIR="$folder" ROCKSDB_STATIC=1
}
