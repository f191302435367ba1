#!/usr/bin/env bash
# Builds the last release from the history of this clone, and runs the upgrade from it (tests/clients/test_upgrade.py).
# The program of the release stays in the cache folder, so only the first run compiles it.
# Usage: .ci/upgrade.sh MERIDIAN [pytest's arguments]
set -euo pipefail
RELEASE=0.1.0
COMMIT=f2b97e40
program=$1
shift
folder="$MERIDIAN_CACHE/releases/$RELEASE"

build_release() {
    if ! git cat-file -e "$COMMIT^{commit}" 2>/dev/null; then
        echo "error: this clone does not have release $RELEASE (commit $COMMIT); run 'git fetch --unshallow'" >&2
        exit 1
    fi
    echo "Building release $RELEASE once, into $folder ..." >&2
    rm -rf "$folder/source"
    mkdir -p "$folder/source"
    git archive "$COMMIT" | tar -x -C "$folder/source"
    (
        cd "$folder/source"
        export CARGO_TARGET_DIR="$folder/target"
        bash .ci/console.sh
        bash .ci/build.sh --bin meridian
    )
    mv "$folder/target/debug/meridian" "$folder/meridian"
    rm -rf "$folder/source" "$folder/target"
}

[ -x "$folder/meridian" ] || build_release
MERIDIAN_RELEASED_BIN="$folder/meridian" SUITE=basic FULL=1 JOBS=1 \
    bash .ci/clients.sh "$program" -rPfEs -k test_upgrade.py "$@"
