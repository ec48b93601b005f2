#!/usr/bin/env bash
# Resolves each locks/NAME.in with uv, and writes the exact versions for all its Pythons to locks/NAME.txt.
#
#   tools/lock.sh UV [UV'S OPTIONS]
#
# Without an option, versions that are already locked stay where they can.
set -euo pipefail
uv=$1
shift

# Each lock with its oldest Python.
for lock in current:3.10 oldest:3.10 addons:3.10 hub:3.11 loaders:3.11 peers:3.11 torch:3.11; do
    "$uv" pip compile --quiet --universal --python-version "${lock#*:}" --override locks/overrides.in \
        --no-emit-package tfdist --no-annotate --custom-compile-command 'make lock' \
        "locks/${lock%:*}.in" --output-file "locks/${lock%:*}.txt" "$@"
done
