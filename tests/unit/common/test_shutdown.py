"""A signal stays an interrupt, wherever it arrives."""

import signal

import pytest

from drkit.common.shutdown import interruptible
from tests.support.waiting import until


class SignalingField:
    def __set_name__(self, owner: type, name: str) -> None:
        signal.raise_signal(signal.SIGTERM)


def create_a_class_and_wait() -> None:
    type("Imported", (), {"field": SignalingField()})
    until(lambda: False)


def test_signal_while_a_class_is_created_stays_an_interrupt() -> None:
    with interruptible(print), pytest.raises(KeyboardInterrupt):
        create_a_class_and_wait()
