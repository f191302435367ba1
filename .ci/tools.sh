# Other scripts source this file to install cargo tools. Each tool is installed once, in the cache folder.

# Installs a tool if it is missing; returns 1 if that fails. conda-forge takes seconds, and crates.io minutes.
install_tool() {
    local name=$1 tools="$MERIDIAN_CACHE/tools"
    [ ! -x "$tools/bin/$name" ] || return 0
    echo "Installing $name once ..."
    if micromamba create -y -q -p "$tools/$name" -c conda-forge "$name" >/dev/null 2>&1; then
        mkdir -p "$tools/bin" && ln -sf "$tools/$name/bin/$name" "$tools/bin/$name"
        [ ! -x "$tools/bin/$name" ] || return 0
    fi
    CARGO_TARGET_DIR="$MERIDIAN_CACHE/tools-build-$name" \
        cargo install --quiet --locked --root "$tools" "$name" || return 1
    rm -rf "$MERIDIAN_CACHE/tools-build-$name"
}
