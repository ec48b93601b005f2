"""Adapters to `tf.distribute` and Keras.

Start with `extended`, which implements TensorFlow's strategy interface on top of the step runner.
Where Keras or TensorFlow has no hook, a process-wide patch adds one, and its `@patch` decorator
says why. `install` lists the patches of Keras that every strategy needs.
"""
