"""A reader that follows only ``docs/design/formats.md`` can read what drkit stores."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.site import Site
from tests.support.vault.independent_reader import Reader
from tests.support.volume_site import volume_site

pytestmark = pytest.mark.slow

OTHER_KEY = "ed25519:11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo="


def open_reader(directory: Path) -> Reader:
    (public_keys,) = directory.rglob("signing.key.pub")
    return Reader(
        url=str(directory / "vault"),
        passphrase=(directory / "passphrase").read_text().rstrip("\r\n"),
        trusted_keys=public_keys.read_text().splitlines(),
        borg_home=directory / "reader",
    )


def test_large_and_small_sources_are_read_only_with_the_right_key(site: Site, database: Callable[..., str]) -> None:
    large = database()
    with site.connect(large) as session:
        session.execute("create table filler as select repeat('x', 9000000)")
    site.write({"large": large, "small": database()})
    site.run("backup")

    reader = open_reader(site.path)
    (point,) = reader.points()
    entries = {entry["name"]: entry for entry in reader.descriptor(point)["sources"]}
    files = {name: reader.source(entry) for name, entry in entries.items()}

    assert not entries["database/large"]["path"]
    assert b"x" * 1000 in files["database/large"]
    shared = entries["database/small"]["archive"]
    assert {entry["kind"] for entry in entries.values() if entry["archive"] == shared} == {"database", "globals"}

    with pytest.raises(AssertionError, match="not trusted"):
        replace(reader, trusted_keys=[OTHER_KEY]).descriptor(point)


def test_file_of_a_volume_is_read_from_its_linked_repository(tmp_path: Path) -> None:
    with volume_site(tmp_path) as volume:
        (volume.root / "invoice").write_text("paid")
        volume.back_up()

    reader = open_reader(tmp_path)
    (point,) = reader.points()
    (entry,) = reader.descriptor(point)["sources"]

    pointer = "repository={repository}\narchive={archive}\nid={archive_id}\n".format(**entry["linked"])
    assert reader.source(entry).decode() == pointer
    assert reader.volume_file(entry, "invoice") == b"paid"
