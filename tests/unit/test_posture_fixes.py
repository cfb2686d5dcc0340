"""Applying a finding's fix as printed resolves the finding."""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Any, Final

import pytest
import yaml

from drkit.config.model import Config
from drkit.config.patches import ObjectPatch
from drkit.posture.audit import audit
from drkit.posture.reading import settings
from drkit.posture.report import page, sarif, text
from drkit.posture.report.words import ways
from drkit.posture.rules import RULES, check
from drkit.posture.rules.rule import Fix, applied
from tests.unit.posture_cases import CASES
from tests.unit.posture_changes import both, deployment, let_in, moved, pod_spec, pooler, servers, target
from tests.unit.posture_cluster import hardened
from tests.unit.posture_mending import mended

if TYPE_CHECKING:
    from drkit.posture.rules.rule import Finding
    from drkit.posture.snapshot import Snapshot
    from tests.unit.posture_changes import Case
    from tests.unit.posture_cluster import Objects

_BOUGHT: Final = "needs another machine; the finding contains its configuration"
_FOUND: Final = "the cause must be diagnosed first"
_RUN: Final = "a task must be run again; no setting is wrong"
_MADE_ANEW: Final = "machines or data must be recreated elsewhere"
NO_PATCH: Final = {
    "one-server": _BOUGHT,
    "etcd-even-members": _BOUGHT,
    "etcd-without-margin": _BOUGHT,
    "node-not-ready": _FOUND,
    "servers-in-one-place": _MADE_ANEW,
    "version-skew": "k3s is upgraded by what installed it, node by node",
    "etcd-fragmented": _RUN,
    "etcd-across-clouds": _MADE_ANEW,
    "postgres-instance-missing": _FOUND,
    "postgres-isolated-primary": "an operator that is too old is upgraded by what installed it; the check has a patch",
    "postgres-operator-version": "the tool that installed the operator changes its version",
    "postgres-barman-in-tree": "the plugin has to be installed first",
    "postgres-replication-lag": _FOUND,
    "backup-through-pooler": "the connection string is a secret, which no audit reads out",
    "local-data-alone": _MADE_ANEW,
    "network-nearly-full": _MADE_ANEW,
    "k3s-certificate-ends": _RUN,
    "etcd-certificate-ends": _RUN,
    "authority-ends": "new authorities are made by hand, with keys that no audit may hold",
    "ingress-certificate-ends": _FOUND,
    "patches-drifted": "the patch is declared already: drkit harden applies it",
    "patches-refused": "only the author of the patch knows its intent",
    "no-backup": _RUN,
    "backup-old": _RUN,
    "backup-lacking": _RUN,
    "backup-unverified": _RUN,
    "backup-unproven": _RUN,
    "prediction-off": _FOUND,
}
"""Rules whose fix is not a patch. Every entry needs a reason."""
WORDS_ALONE: Final = {
    "authority-ends": "the script is not k3s' own, and runs on one server: the page says how",
    "etcd-across-clouds": "the page says which members to move",
    "local-data-alone": "how data is replicated depends on the application",
    "network-nearly-full": "the second network is created by a rebuild",
    "postgres-barman-in-tree": "the migration takes several steps: the page names them",
    "servers-in-one-place": "a server is recreated in its new location: the page says how",
    "version-skew": "the page says in which order",
}
"""The subset of ``NO_PATCH`` that has no command either."""


def broken(case: Case) -> Snapshot:
    return case.known(hardened(case.objects, case.project))


def found(seen: Snapshot, rule: str) -> tuple[Finding, ...]:
    return next(result.findings for result in check(seen, settings(seen)) if result.rule.id == rule)


def is_mended(case: Case) -> bool:
    """Return whether applying all of the rule's fixes resolves its findings."""
    cluster = broken(case)
    return not found(mended(cluster, [finding.fix for finding in found(cluster, case.rule)]), case.rule)


@pytest.mark.parametrize("case", [case for case in CASES if case.rule not in NO_PATCH], ids=lambda case: case.rule)
def test_a_fix_that_was_applied_ends_the_finding(case: Case) -> None:
    assert is_mended(case)


def test_a_patch_takes_nothing_else_away() -> None:
    """Lists are replaced atomically, so the patch must repeat existing items."""
    tolerated = {"key": "gpu", "operator": "Exists", "effect": "NoSchedule"}
    late = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 900}
    (slow,) = found(hardened(pod_spec("docfast", tolerations=[tolerated, late])), "evicted-late")
    tolerations = slow.fix.patch["spec"]["template"]["spec"]["tolerations"]
    assert [toleration.get("tolerationSeconds") for toleration in tolerations] == [10, 10, None]
    assert tolerations[2] == tolerated
    term = {"topologyKey": "topology.kubernetes.io/zone", "labelSelector": {}}
    rules = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    bouncer = {"name": "pgbouncer", "resources": {}}
    own = pooler(template={"spec": {"containers": [bouncer], "affinity": rules}})
    (colocated,) = found(hardened(both(own, moved("main-db-pooler", "k3s-w1"))), "poolers-on-one-node")
    spec = colocated.fix.patch["spec"]["template"]["spec"]
    assert spec["containers"] == [bouncer]
    assert spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0] == term


def test_only_replicas_are_made_anew() -> None:
    (finding,) = found(hardened(moved("main-db", "k3s-w1")), "postgres-instances-on-one-node")
    (line,) = finding.fix.commands
    assert "cnpg.io/instanceName=main-db-2,cnpg.io/instanceRole=replica" in shlex.split(line)


def test_a_patch_outlives_the_next_release() -> None:

    def released(listed: Objects) -> None:
        labels = deployment("docfast")(listed)["spec"]["template"]["metadata"]["labels"]
        labels["app.kubernetes.io/version"] = "1.0"
        listed["poddisruptionbudgets.policy"].pop(0)

    broken_twice = hardened(both(released, pod_spec("docfast", affinity=None)))
    for rule in ("no-spread", "no-disruption-budget"):
        (finding,) = found(broken_twice, rule)
        assert '"matchLabels": {"app": "docfast"}' in json.dumps(finding.fix.patch)


def test_no_fix_of_a_firewall_undoes_another() -> None:
    opened = hardened(around=let_in("any"))
    fixes = [
        finding.fix
        for rule in ("api-open-to-the-world", "ssh-open-to-the-world", "firewall-hole")
        for finding in found(opened, rule)
    ]
    assert len(fixes) > 2
    for order in (fixes, fixes[::-1]):
        closed = mended(opened, order)
        assert not [rule for rule in RULES if rule.runbook.endswith("network.md") and found(closed, rule.id)]
        spans = [rule["port"] for rule in closed.hetzner("firewalls")[0]["rules"] if "0.0.0.0/0" in rule["source_ips"]]
        assert "23-2378" in spans


def test_a_server_without_any_firewall_gets_one() -> None:
    bare = hardened(around=lambda project: project["firewalls"].clear())
    first = found(bare, "no-firewall")
    assert "<your address>/32" in first[0].fix.commands[0]
    closed = mended(bare, [finding.fix for finding in first])
    assert not [rule for rule in RULES if rule.runbook.endswith("network.md") and found(closed, rule.id)]


def test_a_patch_is_shown_as_the_line_that_applies_it() -> None:
    fix = Fix("…", applied("v1", "ConfigMap", "a", "it's", data={"x": "$HOME `id`"}), "apply")
    (line,) = ways(fix)
    words = shlex.split(line.removeprefix("$ "))
    assert (words[:2], words[3:6]) == (["printf", "%s"], ["|", "kubectl", "apply"])
    assert json.loads(words[2]) == fix.patch


def test_every_report_shows_what_is_to_be_copied() -> None:
    report = audit(hardened(around=target(3)), "docfast")
    line = "hcloud load-balancer add-target --server k3s-w2 --use-private-ip k3s-lb"
    assert f"           $ {line}" in list(text.lines(report))
    assert line in page.html(report, {})
    assert line in sarif.sarif(report)["runs"][0]["results"][0]["message"]["text"]
    assert [line] == list(found(hardened(around=target(3)), "balancer-targets")[0].as_json()["fix"]["commands"])


def test_servers_are_never_off_at_the_same_time() -> None:
    same_location = servers(placement_group=None, location={"name": "nbg1"})
    (finding,) = found(hardened(around=same_location), "servers-may-share-a-host")
    verbs = [shlex.split(command)[1:3] for command in finding.fix.commands[0].split(" && ")]
    off = [number for number, verb in enumerate(verbs) if verb == ["server", "shutdown"]]
    assert len(off) == 3
    for number in off:
        while_off = [["server", "add-to-placement-group"], ["wait", "--for=condition=Ready=Unknown"]]
        assert verbs[number + 1 : number + 5] == [*while_off, ["server", "poweron"], ["wait", "--for=condition=Ready"]]


def test_a_name_that_comes_from_outside_stays_one_word() -> None:

    def hostile_name(project: dict[str, list[dict[str, object]]]) -> None:
        target(3)(project)
        project["load_balancers"][0]["name"] = "lb; reboot"

    commands = [line for finding in found(hardened(around=hostile_name), "balancer-targets") for line in finding.fix.commands]
    assert [shlex.split(line)[-1] for line in commands] == ["lb; reboot"]


def test_a_fix_that_is_no_patch_is_argued_for() -> None:
    assert {case.rule for case in CASES if case.rule in NO_PATCH and not is_mended(case)} == set(NO_PATCH)
    bare = {
        case.rule
        for case in CASES
        for finding in found(broken(case), case.rule)
        if not finding.fix.patch and not finding.fix.commands
    }
    assert bare - {"postgres-isolated-primary"} == set(WORDS_ALONE)
    assert set(NO_PATCH) <= {rule.id for rule in RULES}


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.rule)
def test_a_fix_is_about_its_own_finding_and_can_be_copied(case: Case) -> None:
    for finding in found(broken(case), case.rule):
        patch = json.loads(json.dumps(dict(finding.fix.patch)))
        assert yaml.safe_load(json.dumps(patch)) == patch
        if finding.fix.by == "apply":
            parsed = ObjectPatch.model_validate(patch)
            assert parsed.metadata.namespace is not None
            named = finding.what.partition(" ")[2]
            assert named == f"{parsed.metadata.namespace}/{parsed.metadata.name}"
        if finding.fix.by == "drkit":
            Config.model_validate(_filled(patch))
        for line in finding.fix.commands:
            assert "\n" not in line
            assert shlex.split(line)[0] in {"drkit", "etcdctl", "hcloud", "kubectl", "printf", "systemctl"}


def _filled(patch: dict[str, object]) -> dict[str, object]:
    """Return the patch as a complete configuration, with its placeholders filled in."""
    text = (
        json.dumps(patch, ensure_ascii=False).replace("age1…", "age1qqqq").replace("<user>@<host>", "u@vault.example")
    )
    vault = {"url": "/srv/vault", "passphrase": {"env": "PASSPHRASE"}}
    keys: dict[str, Any] = json.loads(text.replace("<variable with the new string>", "BILLING_DSN"))
    keys["vaults"] = {"cluster": vault, "databases": vault, **keys.get("vaults", {})}
    return keys
