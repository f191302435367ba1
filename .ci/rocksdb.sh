#!/usr/bin/env bash
# Compiles RocksDB into one archive: rocksdb.sh ARCHIVE
# The build script of librocksdb-sys compiles 340 files separately and parses the same headers each time. This script
# compiles them in groups of $GROUP files, like RocksDB's unity build, and needs a quarter of the time. It uses the same
# sources, definitions and C++ standard as librocksdb-sys/build.rs with the features lz4 and zstd.
set -euo pipefail
archive=$1
GROUP=${GROUP:-16}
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
export flags="-O3 -fPIC -ffunction-sections -fdata-sections -std=c++20 -w $cpu -DNDEBUG=1 -DLZ4=1 -DZSTD=1
    -DHAVE_ALIGNED_NEW
    -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT -include cstdint
    -I$rocksdb/rocksdb/include -I$rocksdb/rocksdb -I$rocksdb -I$lz4/liblz4/lib -I$zstd/zstd/lib ${CXXFLAGS:-}"

# If files of a group define the same name, they can't be compiled together: then each one is compiled separately.
compile() {
    ${CXX:-c++} $flags -c "$1" -o "${1%.cc}.o" 2>"$1.errors" && return
    grep '#include' "$1" | while read -r line; do
        single="${1%.cc}-$(cksum <<<"$line" | cut -d' ' -f1).cc"
        echo "$line" >"$single"
        ${CXX:-c++} $flags -c "$single" -o "${single%.cc}.o" || exit 255
    done
}
export -f compile

{ grep -v util/build_version.cc "$rocksdb/rocksdb_lib_sources.txt" | tr -d ' '; echo "$rocksdb/build_version.cc"; } |
    sed '/^$/d; s/.*/#include "&"/' | split -l "$GROUP" -d -a 3 --additional-suffix=.cc - "$work/group-"
ls "$work"/*.cc | xargs -P "$(nproc)" -I{} bash -euo pipefail -c 'compile {}'
ar crs "$archive.partial" "$work"/*.o
mv "$archive.partial" "$archive"
