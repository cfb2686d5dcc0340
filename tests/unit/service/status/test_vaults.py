"""``drkit status``: locked, unreachable and empty vaults."""

from __future__ import annotations

from drkit.service.monitor.alerts import SentAlert, alerts_from_status
from drkit.service.status import report
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import VaultFacts
from drkit.service.status.model import AT_RISK, VAULTS_BUSY
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import GOOD_POINT, HOUR, finding_keys, make_facts


def test_one_unreachable_vault_is_a_risk_but_not_a_loss() -> None:
    vaults = (VaultFacts("databases", reachable=False, error="down"), VaultFacts("cluster", reachable=True, points=1))
    result = assess_status(make_facts(GOOD_POINT, names=("billing", "new"), vaults=vaults))
    assert result.verdict == AT_RISK
    assert finding_keys(result, AT_RISK) == ["vault/databases"]
    assert any("not known" in line for line in report.render_status_text(result))


def test_locked_vault_is_a_risk_but_sends_no_notification() -> None:
    """A long backup locks its vault in normal operation."""
    busy = VaultFacts("databases", reachable=False, error="it is locked by another process", busy=True)
    result = assess_status(make_facts(vaults=(busy,)))
    assert (result.verdict, finding_keys(result, AT_RISK)) == (AT_RISK, [VAULTS_BUSY])
    assert alerts_from_status(result, {"source/database/billing": SentAlert("old", NOON, NOON)}) == ([], [])
    assert any("in use: it is locked" in line for line in report.render_status_text(result))
    dead = VaultFacts("cluster", reachable=False, error="no route to host")
    assert finding_keys(assess_status(make_facts(vaults=(busy, dead))), AT_RISK) == [VAULTS_BUSY, "vault/cluster"]


def test_empty_vault_is_reported() -> None:
    """Discovered databases have no configured names, so only the empty vault shows that they are missing."""
    empty = VaultFacts("databases", reachable=True, error="there is no repository yet")
    full = VaultFacts("cluster", reachable=True, points=1)
    assert finding_keys(assess_status(make_facts(GOOD_POINT, vaults=(empty, full))), AT_RISK) == [
        "vault/databases/empty"
    ]
    unused = frozenset({"databases"})
    assert not assess_status(make_facts(GOOD_POINT, vaults=(empty, full), unused_vaults=unused)).is_alarm


def test_locked_vault_does_not_make_its_backups_look_stale() -> None:
    """The other vault lists only an old backup of the database."""
    busy = VaultFacts("databases", reachable=False, error="it is locked", busy=True)
    old = point(NOON - 400 * HOUR, [source(), source("datastore", vault="cluster")])
    recent = point(NOON, [source("datastore", vault="cluster")], verified="restored", tail="def456")
    result = assess_status(make_facts(recent, old, vaults=(busy, VaultFacts("cluster", reachable=True, points=2))))
    assert ({item.source for item in result.sources if item.unknown}, finding_keys(result, AT_RISK)) == (
        {"database/billing"},
        [VAULTS_BUSY],
    )
    assert not any("TOO OLD" in line for line in report.render_status_text(result))
