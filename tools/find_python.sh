#!/usr/bin/env bash
# Prints the path of a Python interpreter, and fetches it from conda-forge with micromamba if this machine has none.
#
#   tools/find_python.sh 3.14      any release of 3.14
#   tools/find_python.sh 3.13.0    exactly this release
set -euo pipefail
version=$1
minor=$(cut -d. -f1,2 <<< "$version")
fetched=${XDG_CACHE_HOME:-$HOME/.cache}/tfdist/python-$version

# A distribution's Python comes first: it is built with profile-guided optimization, and pyenv's is not.
mapfile -t on_path < <(type -ap "python$minor")
for python in "/usr/bin/python$minor" "$fetched/bin/python" "${on_path[@]}" "${PYENV_ROOT:-$HOME/.pyenv}/versions/$minor".*/bin/python; do
    found=$("$python" -c 'import ensurepip, platform; print(platform.python_version())' 2> /dev/null) || continue
    if [[ $found. == "$version".* ]]; then
        echo "$python"
        exit
    fi
done

if ! command -v micromamba > /dev/null; then
    echo "There is no Python $version with venv on this machine. Install it, or micromamba, which then fetches it." >&2
    exit 1
fi
micromamba create --quiet --yes --prefix "$fetched" --override-channels --channel conda-forge "python=$version" >&2
echo "$fetched/bin/python"
