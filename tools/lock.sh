#!/usr/bin/env bash
# Resolves each locks/NAME.in with uv, and writes the exact versions for all its Pythons to locks/NAME.txt.
#
#   tools/lock.sh UV [UV'S OPTIONS]
#
# Without an option, versions that are already locked stay where they can.
set -euo pipefail
uv=$1
shift

for lock in current oldest addons hub loaders peers torch; do
    "$uv" pip compile --quiet --universal --python-version 3.11 --override locks/overrides.in \
        --no-emit-package tfdist --no-annotate --custom-compile-command 'make lock' \
        "locks/$lock.in" --output-file "locks/$lock.txt" "$@"
done
