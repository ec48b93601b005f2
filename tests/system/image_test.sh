#!/usr/bin/env bash
# Builds docker/Dockerfile without a container engine, on a bare Debian, trains inside, and lets two containers train as two hosts.
#
#   tests/system/image_test.sh [--packages] [NAME]
#
# About 8 minutes. Says why and skips where it cannot be done. The image is kept as NAME, localhost/tfdist unless given.
# On the same Debian, the image takes Horovod's wheel from this machine's cache; with an empty XDG_CACHE_HOME it builds its own.
# With BRIEF=1 in the environment, the containers as hosts are left out.
# With --packages, only the stage is built that installs packages; a later run finds its layers.
set -euo pipefail
cd "$(dirname "$0")/../.."
only_packages=false
if [ "${1:-}" = --packages ]; then
    only_packages=true
    shift
fi
name=${1:-localhost/tfdist}

base=$(tests/system/debian_base.sh) || { [ $? = 3 ] && exit 0 || exit 1; }

cache=${XDG_CACHE_HOME:-$HOME/.cache}/tfdist volumes=()
if grep -qs 'VERSION_CODENAME=bookworm' /etc/os-release; then
    mkdir -p "$cache"
    volumes=(--volume "$cache:/build/cache/tfdist")
fi
build=(buildah build "${volumes[@]}" --isolation chroot --format docker --layers --force-rm --build-arg "BASE_IMAGE=$base"
    --build-arg "REVISION=$(git rev-parse --short HEAD 2> /dev/null || echo unknown)" -f docker/Dockerfile)
if $only_packages; then exec "${build[@]}" --quiet --target build .; fi
"${build[@]}" -t "$name" .

container=$(buildah from "$name")
trap 'buildah rm "$container" > /dev/null' EXIT
echo "Training in the image, as $(buildah run --isolation chroot "$container" -- id -un):"
output=$(buildah run --isolation chroot "$container" -- tfdist run -np 2 examples/mnist.py --epochs 4 2>&1) || {
    echo "$output" >&2
    exit 1
}
accuracy=$(sed -n 's/.*test accuracy: //p' <<< "$output")
awk -v a="$accuracy" 'BEGIN { exit !(a > 0.9) }' || {
    echo "image-test failed: test accuracy $accuracy after 4 epochs" >&2
    exit 1
}
echo "two ranks in one container: test accuracy $accuracy after 4 epochs"
buildah run --isolation chroot "$container" -- tfdist run -np 2 examples/imagenet.py --small | grep images_per_s
buildah copy --quiet "$container" tests/system/horovod_script.py /tmp/horovod_script.py
buildah run --isolation chroot "$container" -- horovodrun -np 2 python /tmp/horovod_script.py
[ -n "${BRIEF:-}" ] || .venv/bin/python tests/system/image_hosts.py "$name"
echo "image-test passed"
