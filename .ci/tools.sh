# Other scripts source this file to install cargo tools. Each tool is installed once, in the cache folder.

# Installs a tool from crates.io if it is missing; returns 1 if that fails.
install_tool() {
    local name=$1 tools="$MERIDIAN_CACHE/tools"
    [ ! -x "$tools/bin/$name" ] || return 0
    echo "Installing $name once ..."
    CARGO_TARGET_DIR="$MERIDIAN_CACHE/tools-build-$name" \
        cargo install --quiet --locked --root "$tools" "$name" || return 1
    rm -rf "$MERIDIAN_CACHE/tools-build-$name"
}
