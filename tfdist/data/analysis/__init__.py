"""What a `tf.data` pipeline consists of, and what its functions do. Start with `chain`."""
