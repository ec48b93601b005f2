"""Python runs this where it starts with this folder in PYTHONPATH, as each process of a test does.

Keras imports these packages where they are installed, for parts of it that no test uses: that took
a quarter of the time in which TensorFlow is imported.
"""

import sys

sys.modules.update(dict.fromkeys(("scipy.signal", "sklearn")))
