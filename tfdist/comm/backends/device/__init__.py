"""TensorFlow's collective operations, which are NCCL's on GPUs."""
