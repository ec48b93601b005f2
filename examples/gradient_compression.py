"""The accuracy cost of gradient compression: five settings, two models, the same batches.

    tfdist run -np 2 python examples/gradient_compression.py
        five seeds: about 20 minutes on two cores
    tfdist run -np 2 python examples/gradient_compression.py --seeds 1

The models, and what is printed, are those of sync_family.py. Writes compression.png.
"""

import os
import socket

from sync_family import compare


def main() -> None:
    # Only traffic between hosts is compressed, so each process poses as a separate host.
    socket.gethostname = lambda: f"host{os.getpid()}"
    from tfdist.compression import PowerSGD

    variants = {
        "float32": None,
        "fp16": "fp16",
        "int8": "int8",
        "PowerSGD": "powersgd",
        "PowerSGD without feedback": PowerSGD(error_feedback=False),
    }
    compare(
        {name: {"compression": compression} for name, compression in variants.items()},
        "compression",
    )


if __name__ == "__main__":
    main()
