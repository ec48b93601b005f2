#!/usr/bin/env bash
# What a new user sees: installs the last commit outside the checkout by the README's command, without the lock files, and trains on two
# ranks, with `distribute()` and with a Horovod script.
#
#   tests/system/install_test.sh [INSTALLER:SOURCE:PYTHON...]
#
# INSTALLER is pip or uv, SOURCE is wheel or git, and PYTHON a version for tools/find_python.sh.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../.." && pwd) work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# The oldest Python and the newest, and 3.13.0, which is the least forgiving of code that relies on the interpreter's internals.
[ $# -gt 0 ] || set -- pip:wheel:3.11 pip:wheel:3.14 uv:git:3.13.0
extras=$(sed -nE "s/^ +pip install '\.(\[[^]]*\])'.*/\1/p" "$repository/README.md" | head -n 1)
git_url=git+file://localhost$repository  # older versions of pip require a host
cp "$repository"/tests/system/{horovod,distribute}_script.py "$work"
cd "$work"

for case in "$@"; do
    IFS=: read -r installer source version <<< "$case"
    python=$("$repository/tools/find_python.sh" "$version")
    "$python" -m venv environment
    (
        source environment/bin/activate
        url=$git_url
        if [ "$source" = wheel ]; then
            compgen -G 'tfdist-*.whl' > /dev/null || pip wheel --quiet --no-deps "$git_url"
            url=file://$(echo "$work"/tfdist-*.whl)
        fi
        if [ "$installer" = uv ]; then
            pip install --quiet uv
            uv pip install --quiet "tfdist$extras @ $url"
        else
            pip install --quiet "tfdist$extras @ $url"
        fi
        timeout 600 tfdist run -np 2 distribute_script.py
        timeout 600 tfdist run -np 2 horovod_script.py
        echo "install-test passed: $installer, $source, $(python --version)"
    )
    rm -rf environment
done
