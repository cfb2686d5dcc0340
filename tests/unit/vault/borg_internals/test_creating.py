"""Stopping ``borg create`` with a signal."""

import signal

import pytest
from borg.helpers.process import SigIntManager

from drkit.vault.borg_internals import creating


def test_overlapping_requests_to_stop_interrupt_borg_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second SIGINT can end Borg before it has written its checkpoint."""
    borg_state = SigIntManager()
    monkeypatch.setattr(creating, "sig_int", borg_state)
    interrupts = []
    pending = [signal.SIGTERM]

    def count_interrupt(number: int, frame: object) -> None:
        interrupts.append(number)
        borg_state.handler(number, frame)
        signal.signal(signal.SIGINT, count_interrupt)

    def receive_pending_signal() -> None:
        if pending:
            signal.raise_signal(pending.pop())

    borg = creating.BorgCreate(
        on_file=lambda *_: None, on_stop=receive_pending_signal, special_paths=(), store_special=lambda _: None
    )
    with borg_state, borg._checkpoint_on_sigterm():
        signal.signal(signal.SIGINT, count_interrupt)
        signal.raise_signal(signal.SIGTERM)

    assert interrupts == [signal.SIGINT]
