#!/usr/bin/env bash
# Builds the binary of the previous release once, for the test of rolling upgrades (tests/tests/cluster/upgrade.rs).
# The file tests/previous-release names the commit of that release. The binary is kept in the cache folder.
#
# This build uses the same target folder as the current build, so only the crates of the workspace are compiled. In the
# previous release, this script gives these crates a different version number. Cargo derives the names of artifacts from
# the version, so the artifacts of the current build stay valid.
set -euo pipefail
. .ci/env.sh
use_rocksdb_archive
commit=$(cat tests/previous-release)
folder="$MERIDIAN_CACHE/releases/$commit"
[ ! -x "$folder/meridian" ] || exit 0
git cat-file -e "$commit^{commit}" 2>/dev/null || {
    echo "warning: commit $commit is not in this clone; the test of upgrades is skipped" >&2
    exit 0
}
echo "Building the previous release once (some minutes, kept in $folder) ..."
version=0.0.0-previous
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
# The extracted files get the current time as their modification time. Otherwise cargo would reuse code that it
# generated for another release.
git archive "$commit" | tar -x --touch -C "$source"
sed -i "/^\[workspace.package\]/,/^\[/s/^version = .*/version = \"$version\"/" "$source/Cargo.toml"
sed -i "/^name = \"meridian/{n;s/^version = .*/version = \"$version\"/}" "$source/Cargo.lock"
sed -i '/^\[\[bin\]\]/{n;s/.*/name = "meridian-previous"/}' "$source/node/Cargo.toml"
export CARGO_PROFILE_DEV_DEBUG=false # as in the current build
# Selects the whole workspace, as `make build` does, so that the features of dependencies are the same.
(cd "$source" && CARGO_INCREMENTAL=0 cargo build --locked --workspace --bins --message-format=json-render-diagnostics) \
    >"$source/artifacts"
mkdir -p "$folder"
cp "$CARGO_TARGET_DIR/debug/meridian-previous" "$folder/meridian.partial"
mv "$folder/meridian.partial" "$folder/meridian"
# Deletes the artifacts of the previous release, because only its binary is needed.
grep -F "$version" "$source/artifacts" | grep -o '"filenames":\[[^]]*\]' | grep -o '"/[^"]*"' | tr -d '"' |
    xargs -r rm -f
