"""Contract suite for implementations of ``Fault`` that have a lasting effect."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.errors import FaultFailed
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.drill.faults.port import Fault

    Make = Callable[[], Fault]
    """Creates a new instance of the same fault, as another process would."""
    There = Callable[[], bool]
    """Checks for the fault's effect independently of the fault itself."""

LONG = 120.0
"""A revert timer, in seconds, that outlasts every test."""
SHORT = 4.0


class FaultSuite:
    """Subclasses provide the fixtures ``make``, ``there``, ``stirred``, ``no_op`` and ``remains``."""

    @pytest.fixture
    def stirred(self) -> Callable[[], object]:
        """Return a function that triggers the effect, for example by sending a packet."""
        return lambda: None

    @pytest.fixture
    def remains(self) -> Callable[[], str]:
        """Return a function that describes leftovers of the fault, or returns an empty string."""
        return lambda: ""

    def test_looking_changes_nothing(self, make: Make, there: There, remains: Callable[[], str]) -> None:
        found = make().prepare()
        assert found.impossible == ""
        assert found.hits
        assert not there()
        assert remains() == ""

    def test_unarmed_it_is_refused(self, make: Make, there: There) -> None:
        fault = make()
        fault.prepare()
        with pytest.raises(FaultFailed):
            fault.inject()
        assert not there()

    def test_it_is_seen_and_undone(
        self, make: Make, there: There, stirred: Callable[[], object], remains: Callable[[], str]
    ) -> None:
        fault = make()
        assert fault.prepare().impossible == ""
        assert fault.arm(LONG)
        assert fault.confirm() == ""
        assert not there()
        assert fault.inject()
        assert there()
        stirred()
        until(fault.confirm, every=0.2)
        assert fault.undo()
        assert not there()
        assert remains() == ""
        assert fault.undo()
        assert not there()

    def test_undone_before_it_was_done(self, make: Make, there: There, remains: Callable[[], str]) -> None:
        fault = make()
        fault.arm(LONG)
        fault.undo()
        assert not there()
        assert remains() == ""
        with pytest.raises(FaultFailed):
            fault.inject()

    def test_another_process_undoes_it(self, make: Make, there: There, remains: Callable[[], str]) -> None:
        """This is how a fault is cleaned up after drkit was killed."""
        fault = make()
        fault.arm(LONG)
        fault.inject()
        make().undo()
        assert not there()
        assert remains() == ""

    def test_the_timer_alone_undoes_it(self, make: Make, there: There, remains: Callable[[], str]) -> None:
        fault = make()
        fault.arm(SHORT)
        fault.inject()
        until(lambda: not there(), every=0.1)
        until(lambda: remains() == "", every=0.1)

    @pytest.mark.usefixtures("no_op")
    def test_what_did_nothing_is_not_confirmed(self, make: Make, there: There, stirred: Callable[[], object]) -> None:
        fault = make()
        fault.arm(LONG)
        fault.inject()
        assert not there()
        stirred()
        assert fault.confirm() == ""
        fault.undo()
