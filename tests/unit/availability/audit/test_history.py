"""Which findings count as fixed, and which drills prove that."""

from __future__ import annotations

from datetime import timedelta

from drkit.availability.audit import report
from drkit.availability.audit.history import PROVING_DRILLS, add_audit, find_proofs
from drkit.availability.audit.rules import RULES
from drkit.availability.audit.run import UncheckedRule, evaluate_snapshot
from drkit.common.bundled_files import bundled_path
from tests.support.audit.reference_cluster import hardened, snapshot
from tests.support.drill import example

WEAK = evaluate_snapshot(snapshot(), "docfast")
STRONG = evaluate_snapshot(hardened(), "docfast")
RULE = "balancer-checks-slow"


def test_table_names_existing_rules_and_scenarios() -> None:
    assert PROVING_DRILLS.keys() <= {rule.id for rule in RULES}
    assert set(PROVING_DRILLS.values()) <= {path.stem for path in bundled_path("chaos").glob("*.yaml")}


def test_finding_is_fixed_only_if_its_rule_was_checked_and_until_it_returns() -> None:
    blind = add_audit(add_audit(None, WEAK), STRONG.replace(unchecked=(UncheckedRule(id=RULE, reason="no token"),)))
    assert RULE not in {fix.finding.code for fix in blind.fixed}
    fixed = add_audit(blind, STRONG)
    assert {fix.finding.code for fix in fixed.fixed} == {finding.code for finding in WEAK.findings}
    assert add_audit(fixed, WEAK).fixed == ()


def test_only_a_later_valid_run_is_a_proof() -> None:
    fixes = [fix for fix in add_audit(add_audit(None, WEAK), STRONG).fixed if fix.finding.code == RULE]
    proofs = {}
    for verdict, hours in (
        (example.passed(), -1),
        (example.invalid(), 1),
        (example.exceeded(), 1),
        (example.passed(), 1),
    ):
        run = verdict.replace(scenario=PROVING_DRILLS[RULE], started=STRONG.taken + timedelta(hours=hours))
        page = report.render_html(STRONG, list(find_proofs(fixes, [run])))
        proofs[verdict.outcome, hours] = "<b>proved</b>" in page
    assert [case for case, is_proved in proofs.items() if is_proved] == [("passed", 1)]
