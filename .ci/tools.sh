# Other scripts source this file to install cargo tools. Each tool is installed once, in the cache folder.

# Installs a tool if it is missing, and returns 1 if that fails: install_tool NAME VERSION [OPTION OF cargo install]...
# conda-forge takes seconds. Without it, VERSION is compiled, because the newest release may need a newer compiler, or
# crates that a mirror lacks.
install_tool() {
    local name=$1 version=$2 tools="$MERIDIAN_CACHE/tools"
    [ ! -x "$tools/bin/$name" ] || return 0
    echo "Installing $name once ..."
    if micromamba create -y -q -p "$tools/$name" -c conda-forge "$name" >/dev/null 2>&1; then
        mkdir -p "$tools/bin" && ln -sf "$tools/$name/bin/$name" "$tools/bin/$name"
        [ ! -x "$tools/bin/$name" ] || return 0
    fi
    echo "Compiling $name $version, which takes a few minutes ..."
    CARGO_TARGET_DIR="$MERIDIAN_CACHE/tools-build-$name" CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
        cargo install --quiet --locked --root "$tools" "${@:3}" "$name@$version" || return 1
    rm -rf "$MERIDIAN_CACHE/tools-build-$name"
}
