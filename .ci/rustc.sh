#!/usr/bin/env bash
# The wrapper through which `make` calls the compiler (.ci/env.sh). It makes two choices that a cargo profile can't,
# because cargo would compile a second copy of the libraries for them (docs/design/testing.md#builds).
set -euo pipefail
arguments=()
while [ $# -gt 0 ]; do
    # The state of incremental compilation is valid only for one clone, and CI uses each clone once.
    if [[ -n ${CI:-} && $1 = -C && $2 = incremental=* ]]; then
        shift 2
    else
        arguments+=("$1")
        shift
    fi
done
# In the dev profile, the code of a test program is not optimised. The libraries that it links still are. The random
# tests of the index would lose more time than their build saves.
line=" ${arguments[*]} "
if [[ $line = *" --test "* && $line = *" opt-level=1 "* && $line != *" --crate-name meridian_index "* ]]; then
    arguments+=(-C opt-level=0)
fi
exec "${arguments[@]}"
