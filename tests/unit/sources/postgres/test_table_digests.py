"""Table digests of SQL dumps, and comparison of database fingerprints."""

from __future__ import annotations

import hashlib
import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.sources.postgres import fingerprints
from drkit.sources.postgres.details import Fingerprint
from drkit.sources.postgres.table_digests import ScriptDigester, TableDigest, diff_digests

SCRIPT = rb'''--
-- PostgreSQL database dump
--
SET statement_timeout = 0;

COPY public.plain (id, name) FROM stdin;
1	one
2	COPY public.fake (a) FROM stdin;
3	\\.
\.

COPY public.empty (id) FROM stdin;
\.

COPY "we ird"."new
line ""quoted""" (id) FROM stdin;
--
\N
SELECT pg_catalog.setval('fake', 1, true);

\.

COPY public.no_columns FROM stdin;


\.
SELECT pg_catalog.lo_open('16401', 131072);
SELECT pg_catalog.lowrite(0, '\x00ff');
SELECT pg_catalog.lo_close(0);
SELECT pg_catalog.setval('public."it''s a seq"', 42, true);
SELECT pg_catalog.setval('public.other', -7, false);
'''


def _digest(blocks: list[bytes]) -> dict[str, TableDigest]:
    digester = ScriptDigester()
    for block in blocks:
        digester.feed(block)
    return digester.result()


def _checksum(rows: bytes) -> str:
    hashes = (hashlib.md5(row + b"\n", usedforsecurity=False) for row in rows.split(b"\n")[:-1])
    return str(sum(int(value.hexdigest()[:16], 16) for value in hashes))


DIGESTS = _digest([SCRIPT])


def test_order_of_rows_and_columns_is_ignored_but_not_swapped_values() -> None:
    original = _digest([b"COPY t (a, b) FROM stdin;\n1\t2\n3\t4\n\\.\n"])
    assert original == _digest([b"COPY t (b, a) FROM stdin;\n4\t3\n\\.\nCOPY t (a, b) FROM stdin;\n1\t2\n\\.\n"])
    assert original != _digest([b"COPY t (b, a) FROM stdin;\n1\t2\n3\t4\n\\.\n"])


def test_each_table_has_the_digest_of_its_lines() -> None:
    """The script has rows that look like statements, names with newlines and quotes, and an empty table."""
    plain = b"1\tone\n2\tCOPY public.fake (a) FROM stdin;\n3\t\\\\.\n"
    tricky_rows = b"--\n\\N\nSELECT pg_catalog.setval('fake', 1, true);\n\n"
    assert DIGESTS["public.plain"] == TableDigest(3, _checksum(plain))
    assert DIGESTS["public.empty"] == TableDigest(0, _checksum(b""))
    assert DIGESTS['"we ird"."new\nline ""quoted"""'] == TableDigest(4, _checksum(tricky_rows))
    assert DIGESTS["public.no_columns"] == TableDigest(2, _checksum(b"\n\n"))
    assert DIGESTS["(large objects)"].lines == 3
    assert len(DIGESTS) == 5


@given(st.lists(st.integers(0, len(SCRIPT)), max_size=30))
def test_digests_do_not_depend_on_block_boundaries(cuts: list[int]) -> None:
    ends = [0, *sorted(cuts), len(SCRIPT)]
    assert _digest([SCRIPT[begin:end] for begin, end in itertools.pairwise(ends)]) == DIGESTS


def test_single_byte_blocks_give_the_same_digests() -> None:
    assert _digest([SCRIPT[position : position + 1] for position in range(len(SCRIPT))]) == DIGESTS


_ROWS = st.lists(st.binary(max_size=12).filter(lambda row: b"\n" not in row and row != b"\\."), max_size=12)


@given(_ROWS, _ROWS, st.integers(1, 40))
def test_arbitrary_rows_are_assigned_to_their_table(first: list[bytes], second: list[bytes], size: int) -> None:
    tables = {b"a": b"".join(row + b"\n" for row in first), b"b": b"".join(row + b"\n" for row in second)}
    script = b"".join(
        b"COPY public." + name + b" (x) FROM stdin;\n" + rows + b"\\.\n\n" for name, rows in tables.items()
    )
    digests = _digest([script[begin : begin + size] for begin in range(0, len(script), size)])
    for name, rows in tables.items():
        assert digests[f"public.{name.decode()}"] == TableDigest(rows.count(b"\n"), _checksum(rows))


@pytest.mark.parametrize("end", [b"", b"1\n", b"1\n\\", b"1\n\\."])
def test_truncated_table_data_is_an_error(end: bytes) -> None:
    with pytest.raises(ValueError, match="is truncated"):
        _digest([b"COPY public.t (x) FROM stdin;\n" + end])


def test_missing_changed_and_unexpected_tables_are_reported() -> None:
    first = TableDigest(1, "x")
    second = TableDigest(2, "y")
    assert diff_digests({"a": first}, {"a": first}) == []
    differences = diff_digests({"a": first, "b": first}, {"b": second, "c": first})
    assert [sentence.partition(" ")[0].rstrip(":") for sentence in differences] == ["a", "b", "c"]


FINGERPRINT: dict[str, Any] = {
    "tables": {"t": {"rows": 3, "checksum": "md5-64-sum:1"}, "u": {"rows": 0}},
    "sequences": {"up": [5, True, 1], "down": [-5, True, -1]},
    "large_objects": 2,
}


def differences(expected: dict[str, Any], actual: dict[str, Any]) -> list[str]:
    return fingerprints.diff_fingerprints(Fingerprint(**expected), Fingerprint(**actual))


def test_equal_fingerprints_have_no_differences() -> None:
    """A checksum that is missing on one side is not compared."""
    assert differences(FINGERPRINT, FINGERPRINT) == []
    assert (
        differences(FINGERPRINT, {**FINGERPRINT, "tables": {"t": {"rows": 3}, "u": {"rows": 0, "checksum": "x"}}}) == []
    )


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"tables": {"t": FINGERPRINT["tables"]["t"]}}, "table u is missing (expected 0 rows)"),
        ({"tables": {**FINGERPRINT["tables"], "v": {"rows": 1}}}, "table v was not expected (1 rows)"),
        ({"tables": {**FINGERPRINT["tables"], "u": {"rows": 1}}}, "table u has 1 rows, expected 0"),
        ({"tables": {**FINGERPRINT["tables"], "t": {"rows": 3, "checksum": "y"}}}, "table t has a different checksum"),
        ({"sequences": {"up": [5, True, 1]}}, "sequence down is missing"),
        ({"sequences": {**FINGERPRINT["sequences"], "up": [5, False, 1]}}, "sequence up is at 5, behind 5"),
        ({"sequences": {**FINGERPRINT["sequences"], "down": [-4, True, -1]}}, "sequence down is at -4, behind -5"),
        ({"large_objects": 1}, "1 large objects, expected 2"),
    ],
)
def test_each_fingerprint_difference_is_reported(changed: dict[str, Any], message: str) -> None:
    (sentence,) = differences(FINGERPRINT, {**FINGERPRINT, **changed})
    assert message in sentence


def test_sequence_may_be_ahead_of_the_fingerprint() -> None:
    """Sequences ignore transaction snapshots, so the dump may contain a later value."""
    later = {**FINGERPRINT, "sequences": {"up": [6, True, 1], "down": [-6, False, -1]}}
    assert differences(FINGERPRINT, later) == []
