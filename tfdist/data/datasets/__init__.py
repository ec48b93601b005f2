"""Distributed `tf.data` datasets and iterators."""
