#!/usr/bin/env bash
# `make chaos-coverage`: runs the scenarios and $1 seeds, and prints the share of the lines of each layer that they ran.
set -euo pipefail
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
tools="$MERIDIAN_CACHE/tools/llvm-$llvm"
work="$CARGO_TARGET_DIR/coverage"
[ -x "$tools/bin/llvm-cov" ] || micromamba create -y -q -p "$tools" -c conda-forge "llvm-tools=$llvm"
mkdir -p "$work"

# Cargo keeps what a wrapper has built apart from the ordinary build, and reuses all dependencies.
printf '#!/bin/sh\nexec "$@" -C instrument-coverage -C opt-level=0\n' >"$work/rustc"
chmod +x "$work/rustc"
export LLVM_PROFILE_FILE="$work/%2m.profraw"
RUSTC_WORKSPACE_WRAPPER="$work/rustc" cargo build --locked --workspace --bin meridian-chaos
mv "$CARGO_TARGET_DIR/debug/meridian-chaos" "$work"
rm -f "$work"/*.profraw
"$work/meridian-chaos" --scenarios --keep-going
[ "$1" = 0 ] || "$work/meridian-chaos" --seeds "$1" --keep-going

"$tools/bin/llvm-profdata" merge --sparse "$work"/*.profraw -o "$work/profile"
"$tools/bin/llvm-cov" export --format lcov --summary-only --instr-profile "$work/profile" "$work/meridian-chaos" |
    sed "s|^SF:$PWD/|SF:|" |
    awk -F: '$1 == "SF" {file = $2} $1 == "LF" {all = $2} $1 == "LH" {print all - $2, all, file}' |
    grep -E ' node/(replication|maintenance|data|metadata)/' | sort -rn >"$work/files"
echo
awk '{split($3, path, "/"); ran[path[2]] += $2 - $1; all[path[2]] += $2}
    END {for (it in all) printf "%s: %.1f %% of %d lines\n", it, 100 * ran[it] / all[it], all[it]}' "$work/files" | sort
echo "The files with the most lines that did not run (all are in $work/files):"
awk 'NR <= 20 {printf "%5d of %4d  %s\n", $1, $2, $3}' "$work/files"
