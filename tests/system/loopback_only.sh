#!/bin/sh
# Runs a command in a network namespace that has only loopback.
set -eu

as_root=
if [ "$(id -u)" != 0 ]; then
    as_root=--map-root-user
fi
exec unshare $as_root --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
