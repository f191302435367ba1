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

# Makes cargo compile the crates of the workspace again if another clone has used the build folder last. Cargo compares
# only modification times, so it would otherwise run the code and the tests of that other clone.
discard_builds_of_other_clones() {
    local last="$CARGO_TARGET_DIR/last-clone"
    [ "$(cat "$last" 2>/dev/null)" != "$PWD" ] || return 0
    rm -rf "$CARGO_TARGET_DIR"/*/.fingerprint/meridian-*
    mkdir -p "$CARGO_TARGET_DIR" && echo "$PWD" >"$last"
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
