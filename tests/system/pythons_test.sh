#!/usr/bin/env bash
# Runs the README's commands in a fresh clone of the last commit, on each Python: `make train`, the pip command, and `make test`.
#
#   tests/system/pythons_test.sh [PYTHON...]
#
# PYTHON is a version for tools/find_python.sh, or the path of an interpreter. Each takes about 10 minutes.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../.." && pwd) work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
[ $# -gt 0 ] || set -- 3.11 3.12 3.13.0 3.13.16 3.14

# Runs the MNIST example by a command, and checks that it has learned.
train() {
    "$@" | tee "$work/output" || return
    awk '/test accuracy: / { accuracy = $NF } END { exit !(accuracy > 0.97) }' "$work/output"
}

by_pip() {
    local install
    install=$(sed -nE "s/^ +(pip install '[^']*').*/\1/p" README.md | head -n 1)
    "$python" -m venv "$work/environment" && source "$work/environment/bin/activate" && eval "$install --quiet" &&
        pip install --quiet '.[examples]' && tfdist run -np 2 examples/mnist.py
}

results=()
for python in "$@"; do
    [ -x "$python" ] || python=$("$repository/tools/find_python.sh" "$python")
    git clone --quiet "$repository" "$work/tfdist"
    cd "$work/tfdist"
    failed=()
    train make train PYTHON="$python" || failed+=("make train")
    train by_pip || failed+=("pip install")
    make test PYTHON="$python" || failed+=("make test")
    results+=("$("$python" --version): ${failed[*]:+FAILED }${failed[*]:-passed}")
    cd "$repository"
    rm -rf "$work/tfdist" "$work/environment"
done
printf '%s\n' "${results[@]}"
[[ ${results[*]} != *FAILED* ]]
