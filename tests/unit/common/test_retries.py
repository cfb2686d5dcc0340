"""How long work is repeated."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from drkit.backup.source_retries import source_backoff
from drkit.common import errors, process
from drkit.common.retries import OUTAGE_VARIABLE, Backoff, if_transient, retry
from tests.support.retry_clock import RetryClock, retry_clock

__all__ = ["retry_clock"]


@pytest.mark.parametrize(
    ("error", "pauses"),
    [
        (errors.NodeUnreachable("no route"), [1, 2, 4, 8, 15, 15]),
        (errors.VaultUnreachable("no route"), [1, 2, 4, 8, 15, 15]),
        (errors.SourceFailed("never seen before"), [1, 2, 4, 8]),
        (errors.SourceFailed('password authentication failed for user "app"'), []),
        (errors.KubeRefused(403, "forbidden"), []),
        (errors.Stalled("no progress"), []),
        (errors.HostKeyError("changed"), []),
        (errors.VaultFull("full"), []),
    ],
)
def test_lasting_fault_ends_with_its_own_error(
    retry_clock: RetryClock, error: errors.DrkitError, pauses: list[int]
) -> None:
    with pytest.raises(type(error), match=error.message):
        retry(Mock(side_effect=error), source_backoff)
    assert retry_clock.pauses == pauses


def test_variable_sets_the_time(retry_clock: RetryClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(OUTAGE_VARIABLE, "300")
    with pytest.raises(errors.NodeUnreachable):
        retry(Mock(side_effect=errors.NodeUnreachable("no route")), source_backoff)
    assert sum(retry_clock.pauses) == 300


def test_progress_starts_the_backoff_again(retry_clock: RetryClock) -> None:
    work = Mock(side_effect=errors.VaultConnectionLost("reset"))
    with pytest.raises(errors.VaultConnectionLost):
        retry(work, if_transient(Backoff(attempts=3)), progress=lambda: min(work.call_count, 4))
    assert retry_clock.pauses == [1, 1, 1, 1, 2]


def test_nothing_is_repeated_during_a_shutdown(retry_clock: RetryClock) -> None:
    process.stop_all()
    with pytest.raises(errors.SourceInterrupted):
        retry(Mock(side_effect=errors.SourceInterrupted("terminated")), source_backoff)
    assert retry_clock.pauses == []
