"""The configurations that are compared."""

from typing import NamedTuple

PINNED, DEFAULT = "pinned", "default"


class Side(NamedTuple):
    """How a job trains, and the side that its step time is divided by."""

    framework: str
    method: str = "plain"
    baseline: str | None = None
    xla: bool = False
    hosts: int = 1
    is_fused: bool = True  # whether DDP and Horovod send few large messages
    is_pinned: bool = True  # whether the benchmark binds each process to a core
    is_default: bool = False  # whether `tfdist run` starts it, without any setting
    has_one_thread: bool = True  # or as many inter-op threads as cores, as under `tfdist run`
    torch_compile: bool = False

    def launched(self, launch: str) -> "Side":
        """Returns the side as listed for `PINNED`, and as its users start it for `DEFAULT`."""
        # The loop's users start it with mpirun, which binds two ranks to cores.
        if launch == PINNED or self.method == "by-hand":
            return self
        is_ours = self.method in ("tfdist", "sharded", "sync-bn", "import")
        return self._replace(is_pinned=False, is_default=is_ours, has_one_thread=False)


# Sides take turns in this order, which puts them next to their baselines.
SIDES = {
    "by-hand": Side("tensorflow", "by-hand", "tfdist"),
    "tfdist": Side("tensorflow", "tfdist", "plain"),
    "plain": Side("tensorflow"),
    "tfdist-10g": Side("tensorflow", "tfdist", "plain", hosts=2),
    "sharded": Side("tensorflow", "sharded", "plain"),
    "sync-bn": Side("tensorflow", "sync-bn", "tfdist"),
    "by-hand-xla": Side("tensorflow", "by-hand", "tfdist-xla", xla=True),
    "tfdist-xla": Side("tensorflow", "tfdist", "plain-xla", xla=True),
    "plain-xla": Side("tensorflow", xla=True),
    "tfdist-10g-xla": Side("tensorflow", "tfdist", "plain-xla", xla=True, hosts=2),
    "sharded-xla": Side("tensorflow", "sharded", "plain-xla", xla=True),
    "sync-bn-xla": Side("tensorflow", "sync-bn", "tfdist-xla", xla=True),
    "jax": Side("jax", "data-parallel", "plain-jax", xla=True),
    "plain-jax": Side("jax", xla=True),
    "ddp": Side("torch", "ddp", "plain-torch"),
    "plain-torch": Side("torch"),
    "ddp-10g": Side("torch", "ddp", "plain-torch", hosts=2),
    "ddp-unfused": Side("torch", "ddp", "plain-torch", is_fused=False),
    "ddp-10g-unfused": Side("torch", "ddp", "plain-torch", hosts=2, is_fused=False),
    "ddp-compiled": Side("torch", "ddp", "plain-torch-compiled", torch_compile=True),
    "plain-torch-compiled": Side("torch", torch_compile=True),
    "ddp-10g-compiled": Side("torch", "ddp", "plain-torch-compiled", hosts=2, torch_compile=True),
    # Keras's DataParallel wraps the model in DDP on this backend, with a process for each rank.
    "keras-torch": Side("keras-torch", "ddp", "plain-keras-torch"),
    "plain-keras-torch": Side("keras-torch"),
    "keras-torch-compiled": Side(
        "keras-torch", "ddp", "plain-keras-torch-compiled", torch_compile=True
    ),
    "plain-keras-torch-compiled": Side("keras-torch", torch_compile=True),
    # Horovod's XLA operations exist only for GPUs.
    "horovod": Side("keras2", "horovod", "plain-keras2"),
    "plain-keras2": Side("keras2"),
    "horovod-10g": Side("keras2", "horovod", "plain-keras2", hosts=2),
    "horovod-unfused": Side("keras2", "horovod", "plain-keras2", is_fused=False),
    "horovod-10g-unfused": Side("keras2", "horovod", "plain-keras2", hosts=2, is_fused=False),
    # Horovod's script with `tfdist.` before its import, and default arguments.
    "import": Side("keras2", "import", "horovod", is_fused=False),
    # For default_launch.py.
    "default": Side("tensorflow", "tfdist", is_pinned=False, is_default=True),
    "default-xla": Side("tensorflow", "tfdist", xla=True, is_pinned=False, is_default=True),
    "plain-threads": Side("tensorflow", is_pinned=False, has_one_thread=False),
    "plain-threads-xla": Side("tensorflow", xla=True, is_pinned=False, has_one_thread=False),
    "by-hand-unpinned": Side("tensorflow", "by-hand", is_pinned=False),
    "by-hand-unpinned-xla": Side("tensorflow", "by-hand", xla=True, is_pinned=False),
}
