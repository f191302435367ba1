#!/usr/bin/env bash
# Runs all tests of the workspace and, in parallel, the make targets given as arguments. The last line of the output is
# the summary: N passed, N failed.
#
# `cargo test` runs test binaries sequentially. Most of them spend their time waiting for test clusters, so this script
# runs several in parallel. Binaries that have no recorded duration start first. The others are ordered by the duration
# of their last run, longest first. Long tests start many nodes, so long and short tests have separate limits: at most
# JOBS/2 long tests and JOBS/4 short tests run at a time. The output of a binary is printed when it ends. Tests whose
# header contains "Runs alone" measure durations, so they run sequentially after all others.
set -uo pipefail
jobs=${JOBS:-$(($(nproc) * 2))}
LONG_SECONDS=30
# A test that runs longer than this is considered hung and is killed.
export SECONDS_MAX=2400
# These jobs are CPU-bound. They run one at a time at the lowest priority, because they would otherwise delay the nodes
# of other tests and make those tests fail.
COMPUTING='^(callgrind|fuzz|chaos-simulation)$'
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export work seconds_of="$CARGO_TARGET_DIR/test-seconds"
mkdir -p "$seconds_of" "$work/logs"

# Runs one line of a plan: name, directory and command, separated by tabs. A plan is a file that lists jobs.
run() {
    local name directory command began=$SECONDS status=0 verdict=passed
    IFS=$'\t' read -r name directory command <<<"$1"
    local log="$work/logs/$name"
    (cd "$directory" && eval "exec timeout --kill-after=10 $SECONDS_MAX $command") >"$log" 2>&1 </dev/null || status=$?
    if [ "$status" != 0 ]; then
        verdict="FAILED with status $status"
        echo "$name" >>"$work/failed"
    fi
    # Record the duration only on success. A long test that failed early would otherwise be scheduled as a short test.
    [ "$status" != 0 ] || echo $((SECONDS - began)) >"$seconds_of/$name"
    flock "$work" bash -c 'echo "== $1: $2 in $3 s"; cat "$4"' print "$name" "$verdict" $((SECONDS - began)) "$log"
}
export -f run

artifacts=$(cargo test --locked --workspace --no-run --message-format=json-render-diagnostics) || exit
for target in "$@"; do
    printf '%s\t%s\t%s\n' "$target" "$PWD" "make --no-print-directory $target"
done >"$work/together"
: >"$work/alone"
# Extracts for each test binary: the directory of its package, its name, its source and its path.
fields='s/.*"manifest_path":"\([^"]*\)\/Cargo.toml".*"name":"\([^"]*\)","src_path":"\([^"]*\)"'
fields+='.*"test":true},"features".*"executable":"\([^"]*\)".*/\1\t\2\t\3\t\4/p'
add() { # name, directory, source, command
    local plan=together
    head -n 20 "$3" | grep -q '^//!.*Runs alone' && plan=alone
    printf '%s\t%s\t%s\n' "$1" "$2" "$4" >>"$work/$plan"
}
while IFS=$'\t' read -r directory name source binary; do
    if [ "$name" = end_to_end ]; then # Each module of this binary runs as a separate job.
        for module in $(sed -n 's/^mod \(.*\);$/\1/p' "$source"); do
            add "${directory##*/}-$module" "$directory" "${source%/*}/$module.rs" "$(printf %q "$binary") $module::"
        done
    else
        add "${directory##*/}-$name" "$directory" "$source" "$(printf %q "$binary")"
    fi
done < <(sed -n "$fields" <<<"$artifacts")

while IFS= read -r line; do
    printf '%s\t%s\n' "$(cat "$seconds_of/${line%%$'\t'*}" 2>/dev/null || echo 9999)" "$line"
done <"$work/together" | sort -rn >"$work/sorted"
lane() { awk -F '\t' -v computing="$COMPUTING" -v long="$LONG_SECONDS" "$1" "$work/sorted" | cut -f2-; }
in_parallel() { xargs -r -d '\n' -n 1 -P "$1" bash -c 'run "$1"' run; }
half=$(((jobs + 1) / 2))
lane '$2 ~ computing' | nice -n 19 xargs -r -d '\n' -n 1 bash -c 'run "$1"' run &
lane '$2 !~ computing && $1 >= long' | in_parallel "$half" &
lane '$2 !~ computing && $1 < long' | in_parallel "$(((half + 1) / 2))" &
wait
xargs -r -d '\n' -n 1 bash -c 'run "$1"' run <"$work/alone"

sum() { cat "$work"/logs/* | sed -nE "s/^test result:.* ([0-9]+) $1.*/\1/p" | awk '{n += $1} END {print n + 0}'; }
failed=$(sum failed)
if [ -s "$work/failed" ]; then
    echo "failed: $(sort "$work/failed" | tr '\n' ' ')"
    grep -hE '^(test .* FAILED|FAILED tests)' "$work"/logs/* | head -50
    [ "$failed" != 0 ] || failed=$(wc -l <"$work/failed") # a crashed binary prints no result
fi
echo "meridian: $(sum passed) passed, $failed failed" | tee "$CARGO_TARGET_DIR/test-summary"
[ ! -s "$work/failed" ]
