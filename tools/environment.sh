#!/usr/bin/env bash
# Makes a virtual environment with tfdist, installed from this folder, out of wheels: nothing is compiled.
#
#   tools/environment.sh PYTHON FOLDER LOCK EXTRAS [REQUIREMENT...]
#
# LOCK is a file of locks/, or "none". It also binds whatever pip installs into the environment later.
set -euo pipefail
python=$1 folder=$2 lock=$3 extras=$4
shift 4

# Each stack has wheels for a range of Pythons. Outside it, the newest of the range is found or fetched.
case "$extras $*" in
    *addons*) newest=3.11 ;;
    *oldest* | *==2.1[89].*) newest=3.12 ;;
    *) newest=$(< .python-version) ;;
esac
if ! "$python" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, int(sys.argv[1])))' "${newest#3.}"; then
    echo "$folder needs Python 3.11 to $newest, and $python is $("$python" --version). Using Python $newest." >&2
    python=$(tools/find_python.sh "$newest")
fi

# Debian's python3 comes without ensurepip. Its package of pip's wheel can be fetched and unpacked without root.
make_without_ensurepip() {
    local work
    work=$(mktemp -d)
    (cd "$work" && apt-get download -qq python3-pip-whl && dpkg-deb -x python3-pip-whl*.deb .) > /dev/null 2>&1 || {
        echo "This Python has no venv: sudo apt-get install python3-venv" >&2
        exit 3
    }
    "$python" -m venv --without-pip "$folder"
    "$folder/bin/python" "$(echo "$work"/usr/share/python-wheels/pip-*.whl)/pip" install --quiet pip
    rm -rf "$work"
}

# A half-made environment is made again, a whole one brought up to date.
if [ ! -x "$folder/bin/pip" ]; then
    if "$python" -c 'import ensurepip' 2> /dev/null; then "$python" -m venv "$folder"; else make_without_ensurepip; fi
fi
rm -f "$folder/pip.conf"
if [ "$lock" != none ]; then
    # pip splits a setting at spaces, so the path is given as a URL.
    url=$("$python" -c 'import pathlib, sys; print(pathlib.Path(sys.argv[1]).resolve().as_uri())' "$lock")
    printf '[install]\nconstraint = %s\nbuild-constraint = %s\n' "$url" "$url" > "$folder/pip.conf"
fi
# pip would compile every module of TensorFlow, of which few are imported. Python caches those itself, unless it is told not to.
[ -n "${PYTHONDONTWRITEBYTECODE:-}" ] || export PIP_COMPILE=0
pip=("$folder/bin/python" -m pip --disable-pip-version-check)
"${pip[@]}" install --quiet --upgrade pip 'setuptools>=77' wheel
PYTHONWARNINGS='ignore:Editable installation' "${pip[@]}" install --quiet -e ".[$extras]" "$@"

# For the tests of TF_USE_LEGACY_KERAS=1. tf_keras has TensorFlow's minor version, and is no extra because it requires the package
# `tensorflow`, which would overwrite `tensorflow-cpu`. A new TensorFlow may have none yet; on a supported one, the tests then fail.
minor=$("${pip[@]}" list --format=freeze | sed -nE 's/^tensorflow([-_]cpu)?==([0-9]+\.[0-9]+).*/\2/p' | head -n 1)
if [ -n "$minor" ] && [[ $extras != *addons* && $extras != *hub* ]]; then
    "${pip[@]}" install --quiet --no-deps "tf_keras==$minor.*" || echo "No tf_keras for TensorFlow $minor was installed." >&2
fi
touch "$folder/ready"
