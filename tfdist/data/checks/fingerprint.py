"""Fingerprints of batches, by which ranks check that they have read the same data.

A fingerprint is an int64 scalar. One that is compared in a step's barrier has these bits:

```
0-19           the number of the batch
20-39, 56-61   a hash, which must be equal on all ranks
40-55          the norm of numbers that the hash leaves out, which must only be close
62             `EVEN`: whether all replicas get equally many samples
```
"""

from typing import Literal

import tensorflow as tf

from tfdist.comm.comparison import NORM_MASK, NORM_SHIFT
from tfdist.comm.process_group import EVEN
from tfdist.data.checks.diagnosis import NUMBER_BITS

_SAMPLE_BYTES = 4096
_NUMBER = 2**NUMBER_BITS - 1
_HASH = EVEN - 1 - _NUMBER - NORM_MASK
_ABOVE_FOLDER = r"^/([^/\x00]*/)*([^/\x00]*/)"
_FOLDER = r"^/([^/\x00]*/)*"

Coverage = Literal["start", "all", "labels"]


def fingerprint_of(batch: object, covers: Coverage = "start") -> tf.Tensor:
    """Returns a fingerprint of the samples of a batch and of their order.

    Floats are left out if the batch has other components, since hosts may differ in their last bit.
    Hosts may also store files in different places. So unless `covers` is "all", only the name and
    the last folder of an absolute path count, or the name alone if all paths are in one folder.

    Args:
        batch: Nested tensors.
        covers: How much is hashed. "start" is the first 4 KiB of each sample, and the length of
            strings. "all" is whole samples. "labels" suits randomly augmented data: it is the
            integers and strings with one value per sample or, without any, the float targets with
            one value per sample.
    """
    if covers == "labels":
        tensors = [_if_one_per_sample(tensor) for tensor in _labels(batch)]
    else:
        tensors = _components(batch)
        tensors = [tensor for tensor in tensors if _is_exact(tensor)] or tensors
    if not tensors:
        return tf.constant(0, tf.int64)
    return _hash([tensor if covers == "all" else _start_of_samples(tensor) for tensor in tensors])


def with_norm(fingerprint: tf.Tensor, batch: object, covers: Coverage = "start") -> tf.Tensor:
    """Stores the norm of the first sample's floats in a fingerprint, for an approximate comparison.

    No norm is stored if the hash already covers the floats, or if only labels are compared.
    """
    tensors = _components(batch)
    samples = []
    if covers != "labels" and any(map(_is_exact, tensors)):
        samples = [
            tf.cast(tensor[:1], tf.float64)
            for tensor in tensors
            if tensor.shape.rank and tensor.dtype.is_floating
        ]
    if not samples:
        return _without_norm(fingerprint)

    norms = list(map(tf.math.reduce_euclidean_norm, samples))
    # The mask selects 4 bits of the exponent, and the 12 most significant bits of the fraction.
    bits = _norm(tf.bitcast(tf.add_n(norms), tf.int64))
    # The bits are all zero for a norm of 0 or 2, but zero is reserved for "no norm".
    return _without_norm(fingerprint) + tf.maximum(bits, 1 << NORM_SHIFT)


def zipped(fingerprints: list[tf.Tensor]) -> tf.Tensor:
    """Combines the fingerprints of the parts of a batch, and their norms."""
    checksum = joined(list(map(_without_norm, fingerprints)))
    total = tf.add_n(list(map(_norm, fingerprints)))
    return _without_norm(checksum) + _norm(total)


def _norm(fingerprint: tf.Tensor) -> tf.Tensor:
    return tf.bitwise.bitwise_and(fingerprint, NORM_MASK)


def _without_norm(fingerprint: tf.Tensor) -> tf.Tensor:
    return tf.bitwise.bitwise_and(fingerprint, ~NORM_MASK)


def joined(fingerprints: list[tf.Tensor]) -> tf.Tensor:
    """Combines fingerprints into one."""
    return _hash([tf.stack(fingerprints)])


def with_evenness(fingerprint: tf.Tensor, is_even: tf.Tensor) -> tf.Tensor:
    """Sets or clears the bit `EVEN` of a fingerprint, and clears the sign bit above it."""
    return fingerprint % EVEN + tf.cast(is_even, tf.int64) * EVEN


def numbered(fingerprint: tf.Tensor, number: int | tf.Tensor) -> tf.Tensor:
    """Puts the number of a batch into the low bits of a fingerprint.

    The result is positive, has no norm, and is not `EVEN`.
    """
    number = tf.bitwise.bitwise_and(tf.cast(number, tf.int64), _NUMBER)
    return tf.bitwise.bitwise_or(tf.bitwise.bitwise_and(fingerprint, _HASH), number)


def numbered_checksum(checksum: int, number: int) -> int:
    """Does what `numbered` does, for a Python integer of 32 bits."""
    return (checksum << NUMBER_BITS ^ checksum << 30) & _HASH | number & _NUMBER


def accumulate(
    before: tf.Tensor, of_batch: tf.Tensor, shards: tuple[object, ...], check: str
) -> tuple[tf.Tensor, object]:
    """Adds a batch's fingerprint to that of the batches `before` it, within `Dataset.scan`.

    Returns the new state of the scan, and its output element. The state is the fingerprint of all
    batches so far. The element is a pair of the fingerprint that ranks compare, and `shards`,
    which normally has the shard of each local replica. `batch_source.Elements` calls this pair
    "fingerprinted shards".

    `check` is the value of `check_input`. The fingerprint in the element is 0 if `check` is "off",
    or if `check` is "first" and this is not the first batch.
    """
    number = tf.bitwise.bitwise_and(before, _NUMBER) + 1
    running = numbered(joined([before, _without_norm(of_batch)]), number)
    compared = running + tf.bitwise.bitwise_and(of_batch, EVEN | NORM_MASK)
    if check == "off":
        compared = tf.zeros_like(compared)
    elif check == "first":
        compared = tf.where(number == 1, compared, 0)
    return running, (compared, shards if len(shards) > 1 else shards[0])


def _hash(tensors: list[tf.Tensor]) -> tf.Tensor:
    digests = [_digest(tensor) for tensor in tensors]
    digest = digests[0] if len(digests) == 1 else _digest(tf.concat(digests, 1))
    return tf.squeeze(tf.bitcast(digest, tf.int64))


def _components(batch: object) -> list[tf.Tensor]:
    """Returns the tensors, or specs, of a batch that hold numbers or strings."""
    flat = tf.nest.flatten(batch, expand_composites=True)
    tensors = [part for part in flat if tf.is_tensor(part) or isinstance(part, tf.TensorSpec)]
    return [tensor for tensor in tensors if tensor.dtype not in (tf.variant, tf.resource)]


def _is_exact(tensor: tf.Tensor) -> bool:
    return not tensor.dtype.is_floating and not tensor.dtype.is_complex


def _labels(batch: object) -> list[tf.Tensor]:
    exact = [
        tensor
        for tensor in _components(batch)
        if _is_exact(tensor) and _may_be_one_per_sample(tensor)
    ]
    if exact or not isinstance(batch, tuple) or len(batch) < 2:
        return exact
    return [tensor for tensor in _components(batch[1]) if _may_be_one_per_sample(tensor)]


def _may_be_one_per_sample(tensor: tf.Tensor) -> bool:
    return bool(tensor.shape.rank) and tensor.shape[1:].num_elements() in (None, 1)


def _if_one_per_sample(tensor: tf.Tensor) -> tf.Tensor:
    """Flattens a tensor that has one value per sample, and returns an empty tensor otherwise.

    This is decided at run time, since Python input has no static shapes in Keras 2.
    """
    flat = tf.reshape(tensor, [-1])
    length = tf.where(tf.size(tensor) == tf.shape(tensor)[0], tf.size(tensor), 0)
    return flat[:length]


def _start_of_samples(tensor: tf.Tensor) -> tf.Tensor:
    if tensor.dtype == tf.string:
        start = tf.strings.substr(tensor, 0, _SAMPLE_BYTES)
        names = tf.strings.regex_replace(start, _FOLDER, "")
        with_folders = tf.strings.regex_replace(start, _ABOVE_FOLDER, r"\2")
        folders = tf.strings.regex_replace(with_folders, "[^/]*$", "")
        text = tf.where(
            tf.reduce_all(folders == tf.reshape(folders, [-1])[:1]), names, with_folders
        )
        length = tf.strings.length(tensor) - tf.strings.length(start) + tf.strings.length(text)
        return tf.stack(
            [tf.strings.to_hash_bucket_fast(text, tf.int64.max), tf.cast(length, tf.int64)]
        )
    size = tensor.shape[1:].num_elements() if tensor.shape.rank else 1
    if size is not None and size * tensor.dtype.size <= _SAMPLE_BYTES:
        return tensor
    flat = tf.reshape(tensor, tf.stack([tf.shape(tensor)[0], tf.reduce_prod(tf.shape(tensor)[1:])]))
    return flat[:, : _SAMPLE_BYTES // tensor.dtype.size]


def _digest(tensor: tf.Tensor) -> tf.Tensor:
    """Hashes a tensor to one row of eight bytes."""
    if tensor.dtype == tf.string:
        tensor = tf.strings.to_hash_bucket_fast(tensor, tf.int64.max)
    if tensor.dtype == tf.bool:
        tensor = tf.cast(tensor, tf.uint8)
    return tf.raw_ops.Fingerprint(data=tf.reshape(tensor, [1, -1]), method="farmhash64")
