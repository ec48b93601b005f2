"""Decodes text as editors and shells save it."""

import json


def decode(data: bytes) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, with or without byte order marks, or else Windows-1252."""
    try:
        return data.decode(json.detect_encoding(data)).replace("\ufeff", "")
    except UnicodeDecodeError:
        return data.removeprefix("\ufeff".encode()).decode("cp1252", errors="replace")
