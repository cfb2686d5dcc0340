"""The hard dumps, an undo and a recovery from the WAL, on the versions beside the default one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.draws import draw
from tests.support.postgres.dump_cases import CASES, assert_restored, assert_verified, cases_for
from tests.support.postgres.dump_routes import NAME, CaseServer, back_up, start_server
from tests.support.postgres.versions import NEWEST, OLDEST
from tests.support.site import Site

pytestmark = pytest.mark.release

Servers = dict[int, tuple[CaseServer, CaseServer]]

_DIFFER_BY_VERSION = (
    "inherited_not_null_dropped",
    "large_objects_with_grants",
    "new_in_18",
    "unqualified_call_in_partition_key",
    "unqualified_function_call",
)
_MATRIX = [(major, case) for major in (OLDEST, NEWEST) for case in cases_for(major) if case in _DIFFER_BY_VERSION]
_PLACES = """
create extension vector;
create extension postgis;
create table place (name text, spot geometry(point, 4326), embedding vector(2));
create index on place using gist (spot);
create index on place using hnsw (embedding vector_l2_ops);
insert into place values ('dumped', st_point(1, 2, 4326), '[3,4]')"""


@pytest.fixture(scope="module")
def servers(lab_directory: Path) -> Iterator[Servers]:
    """Yield a source and a target for each version."""
    with ExitStack() as stack:

        def start(major: int) -> tuple[CaseServer, CaseServer]:
            source = start_server(lab_directory, major, timezone="America/Lima")
            target = start_server(lab_directory, major, timezone="Pacific/Auckland")
            return stack.enter_context(source), stack.enter_context(target)

        yield {major: start(major) for major in (OLDEST, NEWEST)}


@pytest.mark.parametrize(("major", "case"), _MATRIX)
def test_hard_dump_is_restored(servers: Servers, major: int, case: str) -> None:
    source, target = servers[major]
    assert_restored(case, source, target, route="dsn", exists=False)


@pytest.mark.parametrize(("major", "case"), [(OLDEST, "unqualified_function_call"), (NEWEST, "new_in_18")])
def test_case_is_verified_and_restored_in_a_pod(servers: Servers, major: int, case: str) -> None:
    source, target = servers[major]
    assert_verified(case, source)
    assert_restored(case, source, target, route="pod", exists=True)


def test_functions_that_need_a_search_path_load_into_a_newer_version(servers: Servers) -> None:
    source, _ = servers[OLDEST]
    _, target = servers[NEWEST]
    source.create(f"{CASES['unqualified_function_call']} create materialized view slugs as select slug('A B')")
    target.clear()

    assert back_up(source.access()).restore(target.access()).refused == []
    assert target.sql("table slugs") == [("a-b",)]


@pytest.mark.parametrize("major", draw([OLDEST, NEWEST], 1))
def test_undo_from_the_wal_and_from_a_dump(lab_directory: Path, tmp_path: Path, major: int) -> None:
    undo = ("undo", "database/shop", "--confirm", "shop")
    places = "select name, st_astext(spot), embedding::text from place"

    with start_server(lab_directory, major, max_slot_wal_keep_size="1GB") as server:
        server.create(_PLACES)
        site = Site(tmp_path, server.postgres, forked=True)
        site.write({"shop": NAME}, extra_yaml=f"postgresql: {{bin_dirs: [{server.postgres.bin_dir}]}}")
        site.config.write_text(site.config.read_text().replace("from-0.dsn}", "from-0.dsn}, continuous: true"))
        site.run("backup")
        (first,) = site.points()

        server.sql("update place set name = 'archived'")
        before_mistake = datetime.now(UTC)
        server.sql("update place set name = 'mistake'")
        site.run("backup")

        site.run(*undo, "--at", before_mistake.isoformat(), "--no-save")
        assert server.sql(places) == [("archived", "POINT(1 2)", "[3,4]")]

        site.run(*undo, "--point", first["id"])
        assert server.sql(places) == [("dumped", "POINT(1 2)", "[3,4]")]
