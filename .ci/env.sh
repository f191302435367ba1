# Sourced by the Makefile and .ci/run: sets the paths of the build folder and of the RocksDB archive. Both are in one
# cache folder outside the clone, so that a fresh clone reuses earlier builds.
# After rustup has installed Rust, the current shell does not have cargo on its PATH yet.
command -v cargo >/dev/null || [ ! -f "$HOME/.cargo/env" ] || . "$HOME/.cargo/env"
export MERIDIAN_CACHE="${MERIDIAN_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/meridian}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$MERIDIAN_CACHE/target}"
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
export ROCKSDB_GROUPS=10
export RUSTC_WRAPPER="${RUSTC_WRAPPER:-$PWD/.ci/rustc.sh}"
# Plain cargo only warns if it can't bundle the console (node/build.rs). Tests and packages must have it.
export MERIDIAN_CONSOLE_REQUIRED=1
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
    if [ ! -f "$folder/librocksdb.a" ]; then
        echo "Compiling RocksDB once, into $folder ..." >&2
        mkdir -p "$folder" && bash .ci/rocksdb.sh "$folder/librocksdb.a" "${1:-1}" || return
    fi
    share_rocksdb_archive "$folder"
}

# Makes rust-analyzer and plain cargo link the archive in the folder $1, unless they have one (.cargo/config.toml). The
# settings lie beside the archive, so that they vanish with it.
share_rocksdb_archive() {
    local link=".cargo/rocksdb-$rocksdb_version.toml"
    [ -w .cargo ] && [ ! -e "$link" ] || return 0
    printf '[env]\nROCKSDB_LIB_DIR = "%s"\nROCKSDB_STATIC = "1"\n' "$1" >"$1/cargo.toml"
    ln -sfn "$1/cargo.toml" "$link"
}

# Makes cargo compile what differs from the clone that has used the build folder last. Cargo compares only modification
# times, so it would otherwise run the code of that other clone. It also compiles all files that are newer than the
# build, as those of a fresh clone are. To avoid that, their times are set back, but only if CI is set: elsewhere,
# editors and backups rely on them.
discard_builds_of_other_clones() {
    local record="$CARGO_TARGET_DIR/last-clone" last crates
    last=$(cat "$record" 2>/dev/null || true)
    [ "$last" != "$PWD" ] || return 0
    mkdir -p "$CARGO_TARGET_DIR"
    if [ -n "${CI:-}" ]; then
        copy_modification_times "$last"
    else
        crates=$(differing_crates "$last" | paste -sd'|')
        find "$CARGO_TARGET_DIR" -regextype egrep -regex ".*/\.fingerprint/($crates)-[0-9a-f]{16}" \
            -prune -exec rm -r {} +
    fi
    # Cargo knows the inputs outside a crate's folder by absolute paths, which still lead to the other clone.
    if [ -n "$last" ]; then
        find "$CARGO_TARGET_DIR" -path '*/.fingerprint/meridian-*/dep-*' -exec grep -qF "$last/" {} \; -delete
    fi
    echo "$PWD" >"$record"
}

# Prints the files and folders of the clone in the current folder, each followed by a zero byte. The arguments are
# further tests of find.
paths_of_clone() { find . \( -name .git -o -name node_modules -o -path ./target \) -prune -o "$@" -print0; }

# Whether the files $1 and $2 compile to the same code. A file that compiles the path of its clone into a program
# does not.
compile_alike() { cmp -s "$1" "$2" && ! grep -q CARGO_MANIFEST_DIR "$1"; }

# Prints the names of the crates that have a file which differs from that of the clone $1, or which only one clone has.
# A file that is newer there counts too, because it may have been changed since the build.
differing_crates() {
    local other=${1:-/nonexistent} path
    { paths_of_clone -type f; [ ! -d "$other" ] || (cd "$other" && paths_of_clone -type f); } | sort -zu |
        while IFS= read -r -d '' path; do
            [ "$other/$path" -nt "$path" ] || ! compile_alike "$path" "$other/$path" || continue
            while [ "$path" != . ]; do
                path=${path%/*}
                [ ! -f "$path/Cargo.toml" ] || echo "$path/Cargo.toml"
            done
        done | sort -u | xargs -r -d '\n' sed -sn '/^\[package\]/,/^name/s/^name = "\(.*\)"/\1/p'
}

# Gives each file and folder the modification time that it has in the clone $1 if it is equal there, and otherwise the
# current time.
copy_modification_times() {
    local path other
    paths_of_clone ! -type l | while IFS= read -r -d '' path; do
        other="${1:-/nonexistent}/$path"
        if [ -d "$path" ] && [ -d "$other" ] && [ "$(ls -A "$path")" = "$(ls -A "$other")" ]; then
            touch -r "$other" "$path"
        elif [ -f "$path" ] && compile_alike "$path" "$other"; then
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
