"""``drkit init`` offers WAL archiving where a real server allows it, and asks only once."""

from __future__ import annotations

import pytest

from drkit.config.loader import load_config, update_config
from drkit.setup.offer_wal import offer_wal_archiving, start_wal_archiving
from drkit.sources.postgres.wal.enable import ArchivingOffer
from tests.support.postgres.archived_server import Shop, shop

pytestmark = pytest.mark.slow
__all__ = ["shop"]

_ANSWER = ("databases", 0, "continuous")


def test_archiving_is_offered_where_it_can_work(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    file = shop.site.config
    questions: list[str] = []

    def offer(*, answer: bool = True) -> list[str]:
        def ask(question: str) -> bool:
            questions.append(question)
            return answer

        accepted: list[ArchivingOffer] = []
        notes = list(offer_wal_archiving(file, ask, accepted))
        assert shop.sql("show max_slot_wal_keep_size") == "-1", "the question changes nothing"

        return [finding.message for finding in (*notes, *start_wal_archiving(file, accepted))]

    shop.configure("max_slot_wal_keep_size", "-1")
    monkeypatch.setattr("drkit.service.schedule.job_records._SYSTEMD_MARKER", file.parent)
    update_config(file, {_ANSWER: None, ("schedule", "external"): True})
    (note,) = offer()
    assert "needs drkit's own scheduler" in note, "cron does not run the archiver"

    update_config(file, {("schedule", "external"): None})
    shop.sql("select pg_create_physical_replication_slot('of_a_standby')")
    (note,) = offer()
    assert "max_slot_wal_keep_size is not set" in note
    assert questions == []

    shop.sql("select pg_drop_replication_slot('of_a_standby')")
    assert offer(answer=False) == offer() == []
    assert (len(questions), shop.sql("show max_slot_wal_keep_size")) == (1, "-1")

    update_config(file, {_ANSWER: None})
    assert offer() == ["set on shop: max_slot_wal_keep_size = 1GB", "added: WAL archiving of shop"]
    assert shop.sql("show max_slot_wal_keep_size") == "1GB"
    assert load_config(file).wal_databases

    shop.site.run("backup")
    assert shop.sql("select count(*) from pg_replication_slots") == 1
