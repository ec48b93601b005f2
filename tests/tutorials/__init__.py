"""Small programs after TensorFlow's and Keras's tutorials, written for one process, or for any
`tf.distribute` strategy.

Each has a function `train(strategy)`, which returns what the tutorial looks at in the end: losses,
metrics, predictions. Nothing in it knows of tfdist.
"""
