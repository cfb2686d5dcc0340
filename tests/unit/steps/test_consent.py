"""``--allow-data-loss`` accepts what was named, and nothing that turns up later."""

import pytest

from drkit.common.errors import PreflightFailed
from drkit.steps.consent import Consent, LossEntry
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, StatusEntry
from drkit.steps.restore_summaries import RunStatus

AT_START = RestoreRequest(allow_data_loss=True)


def find_loss(consent: Consent, message: str) -> list[str]:
    warnings: list[str] = []

    def refuse() -> None:
        raise PreflightFailed(message)

    with consent.checking(warnings.append):
        refuse()
    return warnings


def test_later_attempts_accept_only_what_was_named() -> None:
    first = RestoreHistory("id", ()).consent(AT_START)
    assert "no locale" in find_loss(first, "no locale")[0]

    journal = (
        LossEntry(loss_ids=tuple(first.accepted), is_accepted=True),
        StatusEntry(step="load a", status=RunStatus.FAILED, loss_ids=("load a",)),
        StatusEntry(step="load b", status=RunStatus.STARTED),
    )
    for with_option in (False, True):
        request = AT_START.resumed_with(RestoreRequest(allow_data_loss=with_option))
        consent = RestoreHistory("id", journal).consent(request)

        find_loss(consent, "no locale")
        assert consent.accepts("load a") is with_option
        assert not consent.accepts("load b")
        with pytest.raises(PreflightFailed):
            find_loss(consent, "no extension")
