"""A signal stays an interrupt, wherever it arrives."""

import signal

import pytest

from drkit.common.shutdown import interruptible


class SignalingField:
    def __set_name__(self, owner: type, name: str) -> None:
        signal.raise_signal(signal.SIGTERM)


def test_signal_while_a_class_is_created_stays_an_interrupt() -> None:
    with pytest.raises(KeyboardInterrupt), interruptible(print):
        type("Imported", (), {"field": SignalingField()})


def test_other_errors_are_no_interrupt() -> None:
    with pytest.raises(RuntimeError), interruptible(print):
        raise RuntimeError
