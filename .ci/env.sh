# Sourced by the Makefile and .ci/run: sets the paths of the build folder and of the RocksDB archive. Both are in one
# cache folder outside the clone, so that a fresh clone reuses earlier builds.
# After rustup has installed Rust, the current shell does not have cargo on its PATH yet.
command -v cargo >/dev/null || [ ! -f "$HOME/.cargo/env" ] || . "$HOME/.cargo/env"
export MERIDIAN_CACHE="${MERIDIAN_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/meridian}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$MERIDIAN_CACHE/target}"
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
rocksdb_archive="$MERIDIAN_CACHE/rocksdb/$rocksdb_version-lz4-zstd-$(uname -m)"

# Compiles RocksDB once for all cargo profiles. Later builds only link the archive.
build_rocksdb_archive() {
    [ -f "$rocksdb_archive/librocksdb.a" ] && return 0
    echo "Compiling RocksDB once (about 5 minutes on 2 cores, kept in $rocksdb_archive) ..."
    mkdir -p "$rocksdb_archive" && bash .ci/rocksdb.sh "$rocksdb_archive/librocksdb.a"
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
    find . -name .git -prune -o -print0 | while IFS= read -r -d '' path; do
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
    [ -f "$rocksdb_archive/librocksdb.a" ] || return 0
    export ROCKSDB_LIB_DIR="$rocksdb_archive" ROCKSDB_STATIC=1
}
