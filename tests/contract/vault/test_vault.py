"""Contract tests for implementations of ``Vault``."""

from __future__ import annotations

import hashlib
import random

import pytest

from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, SourceFailed
from drkit.vault.base import StoredArchive, Vault
from tests.support.sizes import beyond_buffers, incompressible
from tests.support.streams import name, read, stream

pytestmark = pytest.mark.hours


def _store(vault: Vault, archive: str, content: bytes = b"content", comment: str = "") -> StoredArchive:
    with stream(content) as source_stream:
        return vault.store(archive, source_stream, file_name="database.dump", comment=comment)


def _names(vault: Vault) -> list[str]:
    return [archive.name for archive in vault.archives()]


def test_content_round_trips_with_size_checksum_and_progress(vault: Vault) -> None:
    content = random.Random(1).randbytes(3_000_001)  # noqa: S311 - data, not a secret
    progress: list[int] = []
    with stream(content) as source_stream:
        stored = vault.store(name(1), source_stream, file_name="database.dump", progress=progress.append)
    assert read(vault, name(1)) == content
    assert (stored.size, stored.sha256) == (len(content), hashlib.sha256(content).hexdigest())
    assert stored.archive in vault.archives()
    assert stored.added >= len(content)
    assert progress == sorted(progress)
    assert progress[-1] == len(content)


def test_identical_content_is_deduplicated(vault: Vault) -> None:
    content = random.Random(2).randbytes(500_000)  # noqa: S311 - data, not a secret
    first = _store(vault, name(2), content)
    second = _store(vault, name(3), content)
    assert second.added < len(content) // 10
    assert second.archive.archive_id != first.archive.archive_id


def test_dropping_prepared_archives_leaves_no_archive_or_lock(vault: Vault) -> None:
    vault.prepare(name(33), file_name="database.dump")
    vault.prepare(name(34), file_name="database.dump")
    vault.drop_prepared()
    assert not {name(33), name(34)} & set(_names(vault))
    _store(vault, name(33), b"after all")
    assert read(vault, name(33)) == b"after all"


def test_head_precedes_the_stream_and_counts_in_its_checksum(vault: Vault) -> None:
    head = random.Random(4).randbytes(3_000_001)  # noqa: S311 - data, not a secret
    with stream(b"the rest") as source_stream:
        stored = vault.store(name(40), source_stream, file_name="database.dump", head=head)
    assert read(vault, name(40)) == head + b"the rest"
    assert (stored.size, stored.sha256) == (len(head) + 8, hashlib.sha256(head + b"the rest").hexdigest())


@pytest.mark.parametrize("prepared", [False, True])
def test_files_of_one_archive_are_read_separately(vault: Vault, *, prepared: bool) -> None:
    """A path selects neither the paths that it starts nor those that it would match as a pattern."""
    files = {"a/dump": b"first", "a/dump.sql": b"second", "b/*": b"third", "b/empty": b"", f"{'c' * 120}/ö": b"long"}
    archive = name(41 + prepared)
    if prepared:
        vault.prepare_files(archive)
        _store(vault, name(43), b"written meanwhile")
    assert vault.store_files(archive, files).archive in vault.archives()
    for path, content in {**files, "unknown": b""}.items():
        with vault.open(archive, path) as reader:
            assert reader.read(100) == content
            assert reader.read(100) == b""


def test_prepared_files_that_are_never_stored_leave_no_archive_or_lock(vault: Vault) -> None:
    vault.prepare_files(name(44))
    vault.drop_prepared()
    assert name(44) not in _names(vault)
    vault.store_files(name(44), {"a/dump": b"after all"})
    with pytest.raises(DrkitError):
        vault.store_files(name(44), {"a/dump": b"not overwritten"})
    assert read(vault, name(44)) == b"after all"


def test_reads_that_stand_still_block_no_write_and_continue(vault: Vault) -> None:
    content = incompressible(beyond_buffers())
    _store(vault, name(48), content)

    with vault.open(name(48)) as stalled:
        vault.prefetch(name(48))
        start = stalled.read(1000)
        _store(vault, name(49), b"written meanwhile")

        middle = stalled.read(1000)
        vault.delete([name(49)])
        rest = b"".join(iter(lambda: stalled.read(1 << 20), b""))

    for result in (start + middle + rest, read(vault, name(48))):
        assert hashlib.sha256(result).digest() == hashlib.sha256(content).digest()


def test_empty_stream_round_trips(vault: Vault) -> None:
    stored = _store(vault, name(5), b"")
    assert (stored.size, stored.sha256) == (0, hashlib.sha256().hexdigest())
    assert read(vault, name(5)) == b""


def test_archives_are_listed_oldest_first_with_their_ids(vault: Vault) -> None:
    archives = [_store(vault, name(number), b"x" * number).archive for number in (7, 6)]
    assert list(vault.archives()[-2:]) == archives


def test_comments_with_special_characters_round_trip(vault: Vault) -> None:
    comments = {
        name(10): "{now} {{x}} {hostname} }{",
        name(11): "Größe 数据 'single' \"double\" \\ $HOME `id` %s",
        name(12): "{" + random.Random(3).randbytes(15_000).hex(),  # noqa: S311 - data, not a secret
    }
    for archive, comment in comments.items():
        _store(vault, archive, comment=comment)
    assert vault.comments(comments) == comments


def test_comments_of_missing_archives_are_omitted(vault: Vault) -> None:
    assert vault.comments([]) == {}
    assert vault.comments(["docfast.20200101T000000Z-000000.point"]) == {}


def test_delete_and_compact_remove_only_the_named_archives(vault: Vault) -> None:
    for number in (20, 21, 22):
        _store(vault, name(number), b"content of %d" % number)
    vault.delete([name(21), name(20)])
    vault.compact()
    assert not {name(20), name(21)} & set(_names(vault))
    assert read(vault, name(22)) == b"content of 22"


def test_checkpoints_are_listed_and_can_be_removed(vault: Vault) -> None:
    """Checkpoints of interrupted archives use space. Borg recognizes them by their suffix."""
    _store(vault, f"{name(28)}.checkpoint", b"half of it")
    assert f"{name(28)}.checkpoint" in _names(vault)
    vault.delete([f"{name(28)}.checkpoint"])
    assert f"{name(28)}.checkpoint" not in _names(vault)


def test_reading_a_missing_archive_fails(vault: Vault) -> None:
    with pytest.raises(NoSuchPoint):
        read(vault, "docfast.20200101T000000Z-000000.point")


def test_an_archive_is_not_overwritten(vault: Vault) -> None:
    _store(vault, name(25), b"first")
    with pytest.raises(DrkitError):
        _store(vault, name(25), b"second")
    assert read(vault, name(25)) == b"first"


def test_reading_may_end_early(vault: Vault) -> None:
    _store(vault, name(26), b"x" * 1_000_000)
    with vault.open(name(26)) as reader:
        assert reader.read(10)
    assert name(26) in _names(vault)


def test_intact_vault_passes_its_check(vault: Vault) -> None:
    _store(vault, name(27))
    vault.check()


def test_missing_repository_is_distinguished_from_an_empty_one(uninitialized_vault: Vault) -> None:
    with pytest.raises(NoRepository):
        uninitialized_vault.archives()
    with pytest.raises(NoRepository):
        _store(uninitialized_vault, name(1))
    uninitialized_vault.create()
    assert uninitialized_vault.archives() == ()


def test_incomplete_stream_leaves_no_archive(vault: Vault) -> None:
    before = vault.archives()
    with stream(b"half of it" * 10_000, complete=False) as source_stream, pytest.raises(SourceFailed):
        vault.store(name(4), source_stream, file_name="database.dump")
    assert vault.archives() == before
    _store(vault, name(4), b"complete")
    assert read(vault, name(4)) == b"complete"


def test_delete_is_idempotent(vault: Vault) -> None:
    for number in (23, 24):
        _store(vault, name(number))
    vault.delete([name(23)])
    vault.delete([name(23), name(24)])
    vault.delete([name(23), name(24)])
    vault.delete([])
    assert not {name(23), name(24)} & set(_names(vault))
