"""Distinguishing a dead rank from an unreachable one."""

from unittest import mock

import pytest

from tfdist.comm.backends.tcp.quorum import has_ended

ACCEPTED = mock.DEFAULT


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        ([ConnectionRefusedError], True),
        ([ACCEPTED, ConnectionRefusedError], True),
        # The listener of a dying process closes during the handshake: too rare to provoke with a
        # real process.
        ([ConnectionResetError, ConnectionRefusedError], True),
        ([ACCEPTED, ConnectionResetError, ConnectionRefusedError], True),
        ([ACCEPTED] * 3, False),
        ([ConnectionResetError] * 3, False),
        ([TimeoutError], False),
    ],
)
def test_only_a_refused_connection_shows_that_a_process_has_ended(replies, expected):
    with mock.patch("socket.create_connection", side_effect=replies):
        assert has_ended("127.0.0.1:1") is expected
