"""The Horovod backend: Gloo on CPUs, NCCL on GPUs."""
