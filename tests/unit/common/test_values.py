"""Values as JSON documents."""

from __future__ import annotations

from typing import Annotated

import pytest
from pydantic import PlainSerializer

from drkit.common.values import to_document


def interrupt(_value: int) -> str:
    raise KeyboardInterrupt


Interrupted = Annotated[int, PlainSerializer(interrupt)]


@pytest.mark.parametrize("declared", [list[Interrupted], list[Interrupted | None]])
def test_signal_during_the_conversion_stays_an_interrupt(declared: type) -> None:
    with pytest.raises(KeyboardInterrupt):
        to_document([1], declared)
