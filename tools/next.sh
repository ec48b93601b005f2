#!/usr/bin/env bash
# Runs tests on the newest TensorFlow and Keras that there are, pre-releases too, and counts what fails, by file.
#
#   tools/next.sh FOLDER [PYTEST'S OPTIONS]
set -uo pipefail
python=$1/bin/python
shift
"$python" -m pip install --quiet --pre --upgrade tensorflow-cpu keras || exit 1
"$python" -m pip list 2> /dev/null | grep -E '^(tensorflow.cpu|keras) '
# The first to look at: names of Keras and TensorFlow that are gone.
"$python" -m pytest -q --tb=line tests/compat/test_private_names.py
"$python" -m pytest -q --tb=no "$@" | tee /dev/stderr | sed -nE 's/^(FAILED|ERROR) ([^:]*).*/\2/p' | sort | uniq -c | sort -rn
exit "${PIPESTATUS[0]}"
