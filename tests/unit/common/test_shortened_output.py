"""Shortening of long lists and of a program's output."""

from __future__ import annotations

from drkit.common.process import tail
from drkit.common.text_format import first_lines


def test_single_row_is_never_replaced_by_a_count() -> None:
    assert first_lines(["a", "b", "c"], 2) == ["a", "b", "c"]
    assert first_lines(["a", "b", "c", "d"], 2) == ["a", "b", "and 2 more"]


def test_repeated_line_is_shown_once_and_does_not_displace_the_cause() -> None:
    assert tail("cause\n" + "connection refused\n" * 100) == "cause\nconnection refused"
