"""PyTorch's default generator, which shuffles and splits its datasets.

This module never imports PyTorch. A state that is set before the script imports it takes effect
with that import.
"""

import secrets
import sys
from types import ModuleType

import numpy as np
import wrapt

_SEED_BYTES = 4  # a shorter state than any generator's, which stands for a seed
_pending_states: list[bytes] = []  # at most one


def imported_torch() -> ModuleType | None:
    """Returns PyTorch, if the script has imported it."""
    torch = sys.modules.get("torch")
    # Scripts block or mock the module, to keep other libraries from importing it.
    if isinstance(torch, ModuleType) and hasattr(torch, "default_generator"):
        return torch
    return None


def torch_state() -> bytes:
    """Returns the generator's state or, before the import, the state or seed that it will get."""
    torch = imported_torch()
    if torch is not None:
        return bytes(torch.get_rng_state().numpy())
    if not _pending_states:
        set_torch_state(secrets.token_bytes(_SEED_BYTES))
    return _pending_states[0]


def set_torch_state(state: bytes) -> None:
    """Loads what `torch_state` returned in any process."""
    torch = imported_torch()
    if torch is None:
        is_first = not _pending_states
        _pending_states[:] = [state]
        if is_first:
            wrapt.register_post_import_hook(_load_pending_state, "torch")
    elif len(state) == _SEED_BYTES:
        torch.default_generator.manual_seed(int.from_bytes(state, "little"))
    else:
        torch.set_rng_state(torch.from_numpy(np.frombuffer(state, np.uint8).copy()))


def _load_pending_state(module: ModuleType) -> None:
    set_torch_state(_pending_states[0])
