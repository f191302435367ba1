#!/usr/bin/env bash
# Compiles RocksDB into one archive: rocksdb.sh ARCHIVE LEVEL, where LEVEL is that of the compiler's option -O.
# The build script of librocksdb-sys compiles 340 files separately and parses the same headers each time. This script
# compiles them in $ROCKSDB_GROUPS groups, like RocksDB's unity build, and prints the name of each finished group. It
# uses the same sources, definitions and C++ standard as librocksdb-sys/build.rs with the features lz4 and zstd.
set -euo pipefail
archive=$1 level=$2
source_of() {
    cargo metadata --locked --format-version 1 | grep -o "\"manifest_path\":\"[^\"]*/$1-[^\"/]*/Cargo.toml\"" |
        head -1 | cut -d'"' -f4 | xargs dirname
}
rocksdb=$(source_of librocksdb-sys)
lz4=$(source_of lz4-sys)
zstd=$(source_of zstd-sys)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

case "$(uname -m)" in
    x86_64) cpu="-msse4.2 -mpclmul" ;; # hardware CRC32C, as in x86-64-v2
    aarch64) cpu="-march=armv8-a+crc+aes+crypto" ;;
    *) cpu="" ;;
esac
export flags="-O$level -fPIC -ffunction-sections -fdata-sections -std=c++20 -w $cpu -DNDEBUG=1 -DLZ4=1 -DZSTD=1
    -DHAVE_ALIGNED_NEW
    -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT -include cstdint
    -I$rocksdb/rocksdb/include -I$rocksdb/rocksdb -I$rocksdb -I$lz4/liblz4/lib -I$zstd/zstd/lib ${CXXFLAGS:-}"

# If files of a group define the same name, they can't be compiled together: then the group is split in two.
compile() {
    local lines half
    ${CXX:-c++} $flags -c "$1" -o "${1%.cc}.o" 2>"$1.errors" && return
    lines=$(wc -l <"$1")
    [ "$lines" -gt 1 ] || { cat "$1.errors" >&2; exit 255; }
    split -l $(((lines + 1) / 2)) -d -a 1 --additional-suffix=.cc "$1" "${1%.cc}-"
    for half in "${1%.cc}"-[01].cc; do compile "$half"; done
}
export -f compile

{ grep -v util/build_version.cc "$rocksdb/rocksdb_lib_sources.txt" | tr -d ' '; echo "$rocksdb/build_version.cc"; } |
    sed '/^$/d; s/.*/#include "&"/' >"$work/sources"
files_per_group=$((($(wc -l <"$work/sources") + ROCKSDB_GROUPS - 1) / ROCKSDB_GROUPS))
split -l "$files_per_group" --numeric-suffixes=1 -a 2 --additional-suffix=.cc "$work/sources" "$work/group-"
seq "$ROCKSDB_GROUPS" | xargs -P "$(nproc)" -I{} bash -euo pipefail -c \
    'compile "$(printf "$0/group-%02d.cc" {})"; echo rocksdb_group_{}' "$work"
ar crs "$archive.partial" "$work"/*.o
mv "$archive.partial" "$archive"
