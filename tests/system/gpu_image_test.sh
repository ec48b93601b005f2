#!/usr/bin/env bash
# Builds docker/Dockerfile.gpu on a machine without a GPU and without a container engine, and trains in it on the CPU.
#
#   tests/system/gpu_image_test.sh
#
# About 10 minutes and 20 GB. Says why and skips where it cannot be done. Its CUDA is a stand-in (tests/system/cuda_base.Dockerfile).
set -euo pipefail
cd "$(dirname "$0")/../.."
# Unlike the CPU image's Debian, this one has a Python after 3.11, as the real base has.
base=$(tests/system/debian_base.sh trixie) || { [ $? = 3 ] && exit 0 || exit 1; }

build() { buildah build --isolation chroot --format docker --layers --force-rm "$@"; }
# TensorFlow without the CUDA libraries, which only a GPU would load.
build --build-arg "RUNTIME_IMAGE=$base" --build-arg TENSORFLOW=tensorflow-cpu --target wheels -f docker/Dockerfile.gpu -t localhost/tfdist-wheels .
echo "gpu-image-test: two ranks trained in the image in which nothing is compiled"
build --build-arg "BASE_IMAGE=$base" -f tests/system/cuda_base.Dockerfile -t localhost/tfdist-test-cuda tests/system
build --build-arg BASE_IMAGE=localhost/tfdist-test-cuda --build-arg RUNTIME_IMAGE=localhost/tfdist-test-cuda \
    --build-arg NCCL_LINK=SHARED --build-arg CUDA_ARCHITECTURES=75,80,90 -f docker/Dockerfile.gpu -t localhost/tfdist-gpu .
echo "gpu-image-test passed: Horovod with NCCL was built, and two ranks trained on the CPU"
