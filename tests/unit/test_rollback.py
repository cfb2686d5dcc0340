"""Which missing archives an accepted rollback explains, and how its record is authenticated."""

from __future__ import annotations

from dataclasses import replace

from drkit.points import rollback
from drkit.points.catalogue import VaultListing
from tests.unit.builders import signer, verifier

KEPT, LOST, LATER = (f"2026030{day}T030000Z-abcdef" for day in (1, 2, 4))
RECORD = rollback.Rollback(cluster="shop", vault="databases", at="2026-03-03T00:00:00Z", kept=[KEPT])


def test_later_deletions_are_not_excused() -> None:
    """Points that survived the rollback, and those made after it, are still guarded."""
    assert [point for point in (KEPT, LOST, LATER) if RECORD.explains(f"shop.{point}.point")] == [LOST]
    assert RECORD.explains(f"shop.{KEPT}.verified-20260302T050000Z")
    assert not RECORD.explains(f"shop.{KEPT}.verified-20260304T050000Z")


def test_forged_and_copied_records_are_ignored() -> None:
    """An attacker with the passphrase alone cannot make deleted points look accepted."""
    comment = rollback.encode(RECORD, signer())
    listing = VaultListing("databases", (), {RECORD.archive: comment})
    assert rollback.accepted("shop", listing, verifier(signer())) == [RECORD]
    assert rollback.accepted("shop", listing, verifier(signer(2))) == []
    assert rollback.accepted("shop", replace(listing, vault="offsite"), verifier(signer())) == []
    body = rollback.encode(replace(RECORD, kept=[]), signer()).partition(".")[0]
    for forged in (f"{body}.{comment.partition('.')[2]}", "", "W10=.x"):
        assert rollback.accepted("shop", replace(listing, comments={RECORD.archive: forged}), verifier(signer())) == []
