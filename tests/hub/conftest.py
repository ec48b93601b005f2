"""These tests need the extra `hub`.

Without it none is collected, and `make test-hub` fails for that.
"""

import importlib.util

collect_ignore_glob = [] if importlib.util.find_spec("keras_hub") else ["*.py"]
