"""Adapters to `tf.distribute` and Keras."""
