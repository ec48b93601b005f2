"""What differs between versions of Keras, TensorFlow and tfdist, and the registry of patches.

Start with `keras_version.py`, which provides the Keras package that the program uses.
`variables.py`, `models/`, `optimizers/`, `updates.py` and `inputs.py` give Keras 2 and Keras 3 one
interface. `locations.py` finds what they keep in different places, and `behavior.py` is the table
of what they do differently.

`calls.py` tracks the running Keras method, and `patches.py` records replaced attributes.
`versions.py` lists the supported versions, and `older_keras.py` holds what differs between releases
of Keras 3.
"""
