"""Returns freed host memory to the operating system."""

import ctypes
import sys


def trim_heap() -> None:
    """Releases the free pages of glibc's heaps; with another C library, it does nothing.

    glibc keeps freed blocks below 32 MiB for the thread that had them, so the threads of a step
    would not reuse the memory of the weights that the script has loaded.
    """
    if sys.platform == "linux":
        library = ctypes.CDLL(None)
        if hasattr(library, "malloc_trim"):
            library.malloc_trim(0)
