"""Counting the rows of a custom-format dump, however they are cut into chunks and blocks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.sql.session import RowTotals
from drkit.sources.postgres.dump_format import DumpReader, InvalidDump, UnsupportedDump

END = b"\\.\n\n\n"


def _integer(value: int) -> bytes:
    return b"\0" + value.to_bytes(4, "little")


def _data_block(number: int, chunks: list[bytes]) -> bytes:
    return b"\1" + _integer(number) + b"".join(_integer(len(chunk)) + chunk for chunk in chunks) + _integer(0)


def _cut(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


# The encoded lengths 10 and 2570 contain newlines.
@given(
    st.lists(st.tuples(st.sampled_from([1, 2, 10, 256, 2570]), st.integers(1, 80)), max_size=4),
    st.integers(50, 100_000),
    st.sampled_from([None, 0]),
    st.booleans(),
)
def test_totals_equal_those_of_the_rows(
    runs: list[tuple[int, int]], block_size: int, checksum: int | None, buffered: bool
) -> None:
    rows = [b"x" * (length - 1) + b"\n" for length, count in runs for _ in range(count)]
    chunks = _cut(b"".join([*rows, END]), 128 * 1024) if buffered else [*rows, END]
    expected = RowTotals(checksum=checksum)
    totals = {number: RowTotals(checksum=checksum) for number in (9, 11)}
    expected.add(rows)
    data = b"".join(_data_block(number, chunks) for number in (9, 10, 11))
    assert DumpReader(_cut(data, block_size)).count_rows(totals) == {9, 10, 11}
    assert totals == {9: expected, 11: expected}


def test_truncated_data_is_refused() -> None:
    data = _data_block(1, [b"one\n", b"two\n", END])
    for damaged in (*(data[:end] for end in range(1, len(data))), _data_block(1, [b"one\n"])):
        with pytest.raises(InvalidDump, match="truncated"):
            DumpReader([damaged]).count_rows({1: RowTotals()})


def test_unknown_version_is_recognized() -> None:
    with pytest.raises(UnsupportedDump, match=r"1\.99"):
        DumpReader([b"PGDMP\x01\x63\0\4\x08\1"]).read_toc()
