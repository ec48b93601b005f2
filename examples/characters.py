"""Two generated datasets for the ablations: character recognition and next-character prediction."""

import pathlib
import string
from typing import Any

import numpy as np

SIDE = 24
LARGE = 48
CLASSES = string.digits + string.ascii_letters
FONTS = ("DejaVuSans*", "DejaVuSerif*", "STIXGeneral*", "cm[brst]*10")
OTHERS = ("Display", "cmsy10")
"""Fonts that have no letters."""
ALPHABET = string.ascii_lowercase + " ."
WINDOW = 16
BLOCK = 1000

Split = tuple[np.ndarray, np.ndarray]


def load_text(samples: int = 50_000) -> tuple[Split, Split]:
    """Returns training samples from Python's documentation, and 10,000 held-out test samples.

    A sample is 16 characters, labeled with the next one.

    Characters are one-hot over 29 classes: lowercase letters, the space, the full stop, and
    anything else.
    """
    from pydoc_data.topics import topics

    text = " ".join(" ".join(topics[name] for name in sorted(topics)).lower().split())
    letters = np.array([ALPHABET.find(letter) % (len(ALPHABET) + 1) for letter in text], "int32")
    offsets = np.random.default_rng(0).permutation(len(letters) - WINDOW)
    is_test = offsets // BLOCK % 5 == 0
    offsets = np.concatenate([offsets[~is_test][:samples], offsets[is_test][:10_000]])
    x = np.eye(len(ALPHABET) + 1, dtype="float32")[
        letters[offsets[:, None] + np.arange(WINDOW)]
    ].reshape(len(offsets), -1)
    y = letters[offsets + WINDOW]
    return (x[:samples], y[:samples]), (x[samples:], y[samples:])


def load_images(samples: int = 50_000) -> tuple[Split, Split]:
    """Training images and 10,000 test images of 576 pixels, with their labels.

    The same on every rank.

    They are letters and digits, 62 classes in 21 fonts, rotated, sheared, squeezed, shifted and
    noisy.
    """
    random = np.random.default_rng(0)
    glyphs = [[_glyph(path, character) for path in _fonts()] for character in CLASSES]
    labels = random.integers(len(CLASSES), size=samples + 10_000)
    images = np.stack(
        [_distorted(glyphs[label][random.integers(len(glyphs[0]))], random) for label in labels]
    )
    images = images.reshape(len(labels), -1).astype("float32") / 255
    images += random.normal(0, 0.1, images.shape).astype("float32")
    images = (images - images[:samples].mean()) / images[:samples].std()
    labels = labels.astype("int32")
    return (images[:samples], labels[:samples]), (images[samples:], labels[samples:])


def _fonts() -> list[pathlib.Path]:
    """Those that come with matplotlib."""
    import matplotlib

    folder = pathlib.Path(matplotlib.get_data_path()) / "fonts" / "ttf"
    paths = sorted(path for name in FONTS for path in folder.glob(f"{name}.ttf"))
    return [path for path in paths if not any(name in path.name for name in OTHERS)]


def _glyph(font: pathlib.Path, character: str) -> Any:
    from PIL import Image, ImageDraw, ImageFont

    image = Image.new("L", (LARGE, LARGE))
    centre = LARGE / 2, LARGE / 2 + 10
    ImageDraw.Draw(image).text(
        centre, character, fill=255, font=ImageFont.truetype(str(font), 32), anchor="ms"
    )
    return image


def _distorted(glyph: Any, random: np.random.Generator) -> np.ndarray:
    from PIL import Image

    angle, shear = random.normal(0, 0.1, 2)
    scale = LARGE / SIDE * np.exp(random.normal(0, 0.08, 2))
    turn = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]])
    matrix = turn @ np.array([[1, shear], [0, 1]]) * scale
    start = LARGE / 2 - matrix @ (SIDE / 2 + random.normal(0, 0.8, 2))
    (a, b), (d, e) = matrix
    changed = glyph.transform(
        (SIDE, SIDE),
        Image.Transform.AFFINE,
        (a, b, start[0], d, e, start[1]),
        Image.Resampling.BILINEAR,
    )
    return np.asarray(changed)
