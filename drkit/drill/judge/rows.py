"""Sets of rows as ranges: what instances say they have is compared without writing it out. Pure."""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


class RowSet:
    """A set of row numbers, stored as closed ranges.

    The ranges may overlap and come in any order. A range that ends before it starts is empty.

    Raises:
        ValueError: a bound is not an integer.
    """

    def __init__(self, ranges: Iterable[tuple[Any, Any]]) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []
        for first, last in sorted(ranges):
            if not (isinstance(first, int) and isinstance(last, int)):
                raise ValueError(f"invalid rows from {first!r} to {last!r}")  # noqa: TRY004 - damaged input data
            if last < first:
                continue
            if self._lasts and first <= self._lasts[-1] + 1:
                self._lasts[-1] = max(self._lasts[-1], last)
            else:
                self._firsts.append(first)
                self._lasts.append(last)

    def __contains__(self, row: int) -> bool:
        index = bisect_right(self._firsts, row) - 1
        return index >= 0 and row <= self._lasts[index]

    def __len__(self) -> int:
        return sum(last - first + 1 for first, last in zip(self._firsts, self._lasts, strict=True))
