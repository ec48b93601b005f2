"""Typed records of the attributes that tfdist attaches to objects of TensorFlow and Keras.

State that must live as long as an object is stored on that object, because the object often cannot
be a dictionary key. A record declares such attributes and gives typed access to them. The record
itself stores nothing.

Example:
    >>> class CounterInfo(Record):
    ...     count = Field[int](0)
    >>> layer = keras.layers.Dense(1)
    >>> CounterInfo(layer).count += 1
    >>> CounterInfo(layer).count, layer.tfdist_count
    (1, 1)
"""

from __future__ import annotations

from collections.abc import Callable
from types import EllipsisType
from typing import Generic, overload, TypeVar

_Value = TypeVar("_Value")


class Record:
    """A view of the attributes of one object. Subclasses declare each as a `Field`."""

    def __init__(self, target: object) -> None:
        self.target = target


class NotCopied:
    """A value that belongs to one object: a deep copy or a pickle of that object gets None."""

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        return type(None), ()


class Field(Generic[_Value]):
    """An attribute that is stored on the record's object, with the prefix `tfdist_`.

    Args:
        default: The value that is read while the attribute is not set. Without a default or a
            factory, reading an unset attribute raises `AttributeError`.
        factory: Creates a mutable value, which is stored when the unset attribute is first read.
    """

    def __init__(
        self, default: _Value | EllipsisType = ..., *, factory: Callable[[], _Value] | None = None
    ) -> None:
        self._default = default
        self._factory = factory

    def __set_name__(self, owner: type[Record], name: str) -> None:
        self._name = f"tfdist_{name}"

    @overload
    def __get__(self, record: None, owner: type[Record]) -> Field[_Value]: ...

    @overload
    def __get__(self, record: Record, owner: type[Record]) -> _Value: ...

    def __get__(self, record: Record | None, owner: type[Record]) -> object:
        if record is None:
            return self
        if self._factory is not None:
            if hasattr(record.target, "__dict__"):
                # Keras would track a container that is assigned, so it is stored directly.
                attributes = vars(record.target)
                if self._name not in attributes:
                    attributes[self._name] = self._factory()
                return attributes[self._name]
            if not self.is_set(record.target):  # a graph, whose attributes are kept in C++
                setattr(record.target, self._name, self._factory())
        if self._default is ...:
            return getattr(record.target, self._name)
        return getattr(record.target, self._name, self._default)

    def __set__(self, record: Record, value: _Value) -> None:
        setattr(record.target, self._name, value)

    def __delete__(self, record: Record) -> None:
        delattr(record.target, self._name)

    def is_set(self, target: object) -> bool:
        """Returns whether an object has the attribute."""
        return hasattr(target, self._name)

    def get(self, target: object, default: _Value) -> _Value:
        """Returns the attribute of `target`, or `default` if the attribute is not set."""
        return getattr(target, self._name, default)

    def get_own(self, target: object, default: _Value) -> _Value:
        """Like `get`, but never calls the `__getattr__` of `target`.

        The `__getattr__` of a distributed variable would read the variable's value.
        """
        return getattr(target, "__dict__", {}).get(self._name, default)

    def put(self, target: object, value: _Value) -> None:
        """Sets the attribute, bypassing Keras, which would track the value and keep it."""
        vars(target)[self._name] = value

    def pop(self, target: object, default: _Value) -> _Value:
        """Removes and returns the attribute of `target`; returns `default` if it is not set."""
        return vars(target).pop(self._name, default)
