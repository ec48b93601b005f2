"""What is sent within a step, and in which order."""

from typing import TYPE_CHECKING

from tfdist._deprecated import module_getattr

if not TYPE_CHECKING:  # a type checker would accept every misspelt name
    __getattr__ = module_getattr(__name__)
