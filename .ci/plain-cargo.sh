#!/usr/bin/env bash
# `make plain-cargo`: checks the README's commands for cargo on a fresh clone of the last commit, without root and
# without make. Cargo compiles everything itself, including RocksDB, unless CARGO_TARGET_DIR names an earlier build.
# Usage: .ci/plain-cargo.sh [test | install [OPTION OF cargo install]...]. The default is both.
set -euo pipefail
TESTS_MIN=2000
scripts=$(realpath "$(dirname "$0")")
. "$scripts/one-node.sh"
[[ ${1:-test} =~ ^(test|install)$ ]] || { echo "error: expected \`test\` or \`install\`, not $1" >&2; exit 2; }
work=$(mktemp -d)
trap 'stop_node; rm -rf "$work"' EXIT
git clone -q --no-hardlinks "$scripts/.." "$work/clone"

fail() {
    echo "error: $*" >&2
    exit 1
}

# Runs a command in the clone, with the variables and functions of make. The commands under test must not get those.
like_make() { (cd "$work/clone" && bash -euc '. .ci/env.sh; "$@"' bash "$@"); }

# Repeats this script as the user `nobody`. That user gets a copy of Rust, because root's home is private.
run_without_root() {
    local sysroot
    sysroot=$(like_make rustc --print sysroot)
    if [ "$sysroot" != /usr ]; then cp -a "$sysroot" "$work/rust"; fi
    chown -R nobody: "$work"
    cd "$work"
    setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups \
        env -u CARGO_HOME -u CARGO_TARGET_DIR -u ROCKSDB_LIB_DIR HOME="$work" PATH="$work/rust/bin:$PATH" \
        bash clone/.ci/plain-cargo.sh "$@"
}

check_test() (
    cd "$work/clone"
    [ -z "${CARGO_TARGET_DIR:-}" ] || CI=true like_make discard_builds_of_other_clones
    # The usual limit of a login shell, which make raises.
    ulimit -Sn 1024
    cargo test --no-fail-fast 2>&1 | tee "$work/tests" | grep -v ' \.\.\. ok$'
    passed=$(awk '/^test result: ok/ {count += $4} END {print count + 0}' "$work/tests")
    ((passed >= TESTS_MIN)) || fail "cargo test ran only $passed tests"
    [ -z "$(git status --porcelain --ignored -- . ':!target')" ] || fail "cargo test has written into the clone"
    echo "cargo test: $passed tests passed as the user $(id -un)"
)

# Stores and reads an object with the program that is installed in the folder $1. Its console must show the text $2.
check_program() {
    local signed=(curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u admin:example-secret)
    signed+=(-H 'x-amz-content-sha256: UNSIGNED-PAYLOAD')
    start_node "$1/bin/meridian" "$1/node"
    head -c 3000000 /dev/urandom >"$1/object"
    "${signed[@]}" -T "$1/object" "$s3_url/photos/object"
    "${signed[@]}" "$s3_url/photos/object" | cmp - "$1/object"
    curl -fsS -o "$1/page" "$rest_url/ui"
    grep -qF "$2" "$1/page" || fail "the page /ui of $1/bin/meridian does not contain: $2"
    stop_node
}

# Prints a new folder with links to all programs on the PATH, except Node.js and npm.
path_without_npm() {
    local folder folders
    mkdir "$work/path"
    IFS=: read -ra folders <<<"$PATH"
    for folder in "${folders[@]}"; do cp -sn "$folder"/* "$work/path" 2>/dev/null || true; done
    rm -f "$work/path"/{node,nodejs,npm}
    echo "$work/path"
}

check_install() {
    local warning="built without its web console" checkout
    export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$work/target}
    cd "$work"
    cargo install --locked --git "file://$work/clone" --root from-git "$@" 2>&1 | tee from-git.log
    ! grep -qF "$warning" from-git.log || fail "npm is there, but the console was not built"
    checkout=$(sed -n 's/^ *Compiling meridian v[^ ]* (\(.*\)\/node)$/\1/p' from-git.log)
    [ -d "$checkout" ] || fail "cargo did not compile the program in a checkout of its own"
    [ -z "$(git -C "$checkout" status --porcelain --ignored -- . ':!.cargo-ok')" ] ||
        fail "the build has written into $checkout"

    PATH=$(path_without_npm) cargo install --locked --path clone/node --root from-path "$@" 2>&1 | tee from-path.log
    grep -qF "$warning" from-path.log || fail "npm is missing, but the build gave no warning"

    # The programs must not need their sources. Cargo keeps a checkout and a bare copy of each repository.
    rm -rf clone "$checkout" "${CARGO_HOME:-$HOME/.cargo}/git/db/$(basename "$(dirname "$checkout")")"
    check_program from-git app.js
    check_program from-path "This program has no console"
    echo "cargo install: the programs from --git and from --path have stored and returned an object"
}

if [ "$(id -u)" = 0 ]; then
    run_without_root "$@"
    exit
fi
[ "${1:-}" = install ] || check_test
[ "${1:-}" = test ] || check_install "${@:2}"
