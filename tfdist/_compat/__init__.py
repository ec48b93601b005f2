"""What differs between versions of Keras, TensorFlow and tfdist, and the registry of patches."""
