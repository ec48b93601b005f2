"""Reading and copying the layers of a Keras model."""
