"""Which missing archives an accepted rollback explains, and how its record is authenticated."""

from __future__ import annotations

from dataclasses import replace

from drkit.common.clock import parse_timestamp
from drkit.common.values import to_document
from drkit.vault.base import VaultListing
from drkit.vault.points import accepted_losses
from drkit.vault.points.signing import decode_record, encode_record
from tests.support.builders import signer, verifier

KEPT, LOST, LATER = (f"2026030{day}T030000Z-abcdef" for day in (1, 2, 4))
RECORD = accepted_losses.Rollback(
    cluster="shop", vault="databases", at=parse_timestamp("2026-03-03T00:00:00Z"), remaining=[KEPT]
)


def test_later_deletions_are_not_excused() -> None:
    """Points that survived the rollback, and those made after it, are still guarded."""
    assert [point for point in (KEPT, LOST, LATER) if RECORD.explains(f"shop.{point}.point")] == [LOST]
    assert RECORD.explains(f"shop.{KEPT}.verified-20260302T050000Z")
    assert not RECORD.explains(f"shop.{KEPT}.verified-20260304T050000Z")


def test_forged_and_copied_records_are_ignored() -> None:
    """An attacker with the passphrase alone cannot make deleted points look accepted."""
    comment = accepted_losses.encode_rollback(RECORD, signer())
    listing = VaultListing("databases", (), {RECORD.archive: comment})
    assert accepted_losses.accepted_rollbacks("shop", listing, verifier(signer())) == [RECORD]
    assert accepted_losses.accepted_rollbacks("shop", listing, verifier(signer(2))) == []
    assert accepted_losses.accepted_rollbacks("shop", replace(listing, vault="offsite"), verifier(signer())) == []
    body = accepted_losses.encode_rollback(RECORD.replace(remaining=[]), signer()).rpartition(".")[0]
    for forged in (f"{body}.{comment.rpartition('.')[2]}", "", "W10=.x"):
        assert (
            accepted_losses.accepted_rollbacks(
                "shop", replace(listing, comments={RECORD.archive: forged}), verifier(signer())
            )
            == []
        )


def test_record_of_one_kind_does_not_pass_for_another() -> None:
    comment = encode_record("accepted", to_document(RECORD), signer())
    assert decode_record("accepted", comment, verifier(signer()))["vault"] == RECORD.vault
    for disguised in (comment, comment.replace("drkit1-accepted", "drkit1-rollback")):
        listing = VaultListing("databases", (), {RECORD.archive: disguised})
        assert accepted_losses.accepted_rollbacks("shop", listing, verifier(signer())) == []
