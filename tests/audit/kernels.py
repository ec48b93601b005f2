"""The GPU kernels of TensorFlow's CUDA wheel, from a stored extract of its registry.

python -m tests.audit.kernels        with that wheel installed: writes the extract
"""

import functools
import gzip
import json
import pathlib

import tensorflow as tf
from tensorflow.python.framework import kernels

EXTRACT = pathlib.Path(__file__).with_name("gpu_kernels.json.gz")


@functools.cache
def _registry():
    return json.loads(gzip.decompress(EXTRACT.read_bytes()))["kernels"]


def host_arguments(op):
    """The names of the arguments that an operation's GPU kernel keeps in host memory; None if it has no such kernel."""
    attributes = op.node_def.attr
    for allowed, on_host in _registry().get(op.type, ()):
        given = {name: {attributes[name].type, *attributes[name].list.type} - {0} for name in allowed if name in attributes}
        if all(types <= set(allowed[name]) for name, types in given.items()):
            return set(on_host)
    return None


def main():
    if not tf.test.is_built_with_cuda():
        raise SystemExit("This TensorFlow has no GPU kernels: install the package `tensorflow`, not `tensorflow-cpu`.")
    found = {}
    for device_type in ("GPU", "DEFAULT"):  # in the order in which TensorFlow looks
        for kernel in kernels.get_all_registered_kernels().kernel:
            if kernel.device_type == device_type and not kernel.label:
                allowed = {each.name: sorted(each.allowed_values.list.type) for each in kernel.constraint}
                found.setdefault(kernel.op, {}).setdefault(device_type, []).append([allowed, sorted(kernel.host_memory_arg)])
    ordered = {op: [each for group in groups.values() for each in sorted(group, key=str)] for op, groups in found.items()}
    text = json.dumps({"tensorflow": tf.__version__, "kernels": ordered}, sort_keys=True)
    EXTRACT.write_bytes(gzip.compress(text.encode(), mtime=0))


if __name__ == "__main__":
    main()
