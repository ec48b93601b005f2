"""Numbers that tell whether two ranks have read the same."""

from typing import Any, Literal

import tensorflow as tf

from tfdist.data.diagnosis import NUMBER_BITS

_SAMPLE_BYTES = 4096
_NUMBER = 2**NUMBER_BITS - 1
_NOT_NUMBER = 2**63 - 1 - _NUMBER
_ABOVE_FOLDER = r"^/([^/\x00]*/)*([^/\x00]*/)"
_FOLDER = r"^/([^/\x00]*/)*"

Sight = Literal["start", "all", "labels"]


def fingerprint_of(batch: Any, looks_at: Sight = "start") -> Any:
    """A number that depends on the rows of a batch and on their order, int64.

    Where a batch has other parts, numbers with a fraction are left out: hosts may compute them differently in the last bit. Of the
    path of a file, its name and the folder's count, or the name alone if all are in one folder: hosts may have it elsewhere.

    Args:
        batch: Nested tensors.
        looks_at: The first 4 KiB of each row, and the length of strings; all of each row; or only whole numbers and strings of
            which a row has one, as labels are, else such numbers among the targets: what else there is may be changed at random.
    """
    if looks_at == "labels":
        tensors = [_one_a_row(part) for part in _labels(batch)]
    else:
        tensors = _parts(batch)
        tensors = [part for part in tensors if _is_exact(part)] or tensors
    if not tensors:
        return tf.constant(0, tf.int64)
    return _number([_digest(part if looks_at == "all" else _start_of_rows(part)) for part in tensors])


def has_labels(spec: Any) -> bool:
    """Whether `fingerprint_of` finds some in batches of such a spec, besides the lengths of ragged rows and the shapes of sparse ones."""
    return bool(_labels(tf.nest.map_structure(lambda each: each if isinstance(each, tf.TensorSpec) else None, spec)))


def mark_of_row(row: Any) -> Any:
    """A number that depends on all that is in a row, int64."""
    return _number([_digest(part) for part in tf.nest.flatten(row)])


def joined(marks: list[Any]) -> Any:
    """One mark of several, int64."""
    return _number([_digest(tf.stack(marks))])


def numbered(mark: Any, number: Any) -> Any:
    """A mark whose last bits are the number of a batch; it is above 0."""
    number = tf.bitwise.bitwise_and(tf.cast(number, tf.int64), _NUMBER)
    return tf.bitwise.bitwise_or(tf.bitwise.bitwise_and(mark, _NOT_NUMBER), number)


def _number(digests: list[Any]) -> Any:
    whole = digests[0] if len(digests) == 1 else _digest(tf.concat(digests, 0))
    return tf.bitcast(whole, tf.int64)


def _parts(batch: Any) -> list[Any]:
    """The tensors of a batch, or the specs of them, without those that are no numbers or strings."""
    parts = tf.nest.flatten(batch, expand_composites=True)
    tensors = [part for part in parts if tf.is_tensor(part) or isinstance(part, tf.TensorSpec)]
    return [tensor for tensor in tensors if tensor.dtype not in (tf.variant, tf.resource)]


def _is_exact(part: Any) -> bool:
    return not part.dtype.is_floating and not part.dtype.is_complex


def _labels(batch: Any) -> list[Any]:
    """Whole numbers and strings of which a row has one, or may have, else such numbers among the targets; of tensors or specs."""
    found = [part for part in _parts(batch) if _is_exact(part) and _may_be_one_a_row(part)]
    if found or not isinstance(batch, tuple) or len(batch) < 2:
        return found
    return [part for part in _parts(batch[1]) if _may_be_one_a_row(part)]


def _may_be_one_a_row(part: Any) -> bool:
    return bool(part.shape.rank) and part.shape[1:].num_elements() in (None, 1)


def _one_a_row(tensor: Any) -> Any:
    """Where it is known only now, as of what Keras 2 reads from Python, whether a row has one number: nothing if it has more."""
    return tf.reshape(tensor, [-1])[: tf.where(tf.size(tensor) == tf.shape(tensor)[0], tf.size(tensor), 0)]


def _start_of_rows(tensor: Any) -> Any:
    if tensor.dtype == tf.string:
        start = tf.strings.substr(tensor, 0, _SAMPLE_BYTES)
        text = _without_common_folder(start)
        length = tf.strings.length(tensor) - tf.strings.length(start) + tf.strings.length(text)
        return tf.stack([_hashes(text), tf.cast(length, tf.int64)])
    size = tensor.shape[1:].num_elements() if tensor.shape.rank else 1
    if size is not None and size * tensor.dtype.size <= _SAMPLE_BYTES:
        return tensor
    rows = tf.reshape(tensor, tf.stack([tf.shape(tensor)[0], tf.reduce_prod(tf.shape(tensor)[1:])]))
    return rows[:, : _SAMPLE_BYTES // tensor.dtype.size]


def _without_common_folder(text: Any) -> Any:
    names = tf.strings.regex_replace(text, _FOLDER, "")
    with_folders = tf.strings.regex_replace(text, _ABOVE_FOLDER, r"\2")
    folders = tf.strings.regex_replace(with_folders, "[^/]*$", "")
    is_one = tf.reduce_all(folders == tf.reshape(folders, [-1])[:1])
    return tf.where(is_one, names, with_folders)


def _digest(tensor: Any) -> Any:
    """Eight bytes, as uint8."""
    tensor = _hashes(tensor) if tensor.dtype == tf.string else tensor
    tensor = tf.cast(tensor, tf.uint8) if tensor.dtype == tf.bool else tensor
    return tf.raw_ops.Fingerprint(data=tf.reshape(tensor, [1, -1]), method="farmhash64")[0]


def _hashes(text: Any) -> Any:
    return tf.strings.to_hash_bucket_fast(text, tf.int64.max)
