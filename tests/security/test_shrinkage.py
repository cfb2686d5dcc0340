"""Data that is deleted at the source, by mistake or by its owner, must not age out of the backups unnoticed."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.restore.engine.avoidable_losses import find_avoidable_losses
from drkit.steps.request import RestoreRequest
from drkit.vault.points import accepted_losses, signing
from drkit.vault.points.selection import SelectedSource
from tests.support.builders import signer
from tests.support.http_sink import sink
from tests.support.kube.api_server import NAMESPACES, memory_api
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.runbooks import ALERTS, pages
from tests.support.security.simulation import Simulation, rows
from tests.support.site import Site
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.slow


def _volume(files: int, size: int) -> dict[str, Any]:
    return {"volumes/shop/uploads": {"files": files, "bytes": size}}


def _objects(counts: dict[str, int], **extra: Any) -> dict[str, Any]:
    texts = dict.fromkeys(("group", "version", "plural", "kind", "digest", "resource_version"), "")
    kinds = {
        kind: {**texts, "namespaced": True, "verbs": [], "listed": count, "objects": count}
        for kind, count in counts.items()
    }
    return {"manifests": {"kinds": kinds, **extra}}


def _large_objects(count: int) -> dict[str, Any]:
    return {"database/shop": {"fingerprint": {"large_objects": count}}}


LOSSES = {
    "emptied table": (rows(orders=900, log=10**6), rows(orders=0, log=10**6)),
    "halved table": (rows(orders=900), rows(orders=450)),
    "emptied small table": (rows(settings=2), rows(settings=0)),
    "dropped table": (rows(orders=900, log=5), rows(log=5)),
    "many small tables": (rows(a=8, b=8, c=8), rows(a=1, b=1, c=1)),
    "large objects": (_large_objects(40), _large_objects(3)),
    "dropped database": ({**rows(a=1), "database/blog": {}}, rows(a=1)),
    "deleted files": (_volume(500, 10**8), _volume(20, 10**8)),
    "truncated files": (_volume(500, 10**8), _volume(500, 4000)),
    "deleted claim": ({"topology": {}, **_volume(5, 100)}, {"topology": {}}),
    "deleted secrets": (_objects({"core/secrets": 40}), _objects({"core/secrets": 4})),
    "deleted custom resource definition": (_objects({"cert-manager.io/issuers": 2}), _objects({})),
}
HARMLESS = {
    "growth": (rows(orders=900), rows(orders=9000, new=0)),
    "less than half": (rows(orders=900), rows(orders=451)),
    "a few rows": (rows(queue=6), rows(queue=1)),
    "dropped empty table": (rows(a=5, empty=0), rows(a=5)),
    "ignored table": (rows(a=5, sessions=900), rows(a=5, sessions=0)),
    "finished jobs": (_objects({"batch/jobs": 30}), _objects({"batch/jobs": 0})),
    "unreadable kind": (_objects({"core/secrets": 40}), _objects({}, unreadable={"v1/secrets": "forbidden"})),
    "failed database": ({**rows(a=1), "database/blog": {}}, {**rows(a=1), "database/blog": None}),
    "backup of another group": ({**rows(a=50), **_volume(5, 100)}, rows(a=50)),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_loss_is_reported_and_the_point_before_it_is_kept(simulation: Simulation, loss: str) -> None:
    """Retention would otherwise remove it at once, because a newer point of the same day exists."""
    before, after = LOSSES[loss]
    simulation.nights(before, 1)
    good = simulation.backup(before).descriptor.id
    (notice,) = simulation.backup(after).shrinkage
    assert good in notice.message
    simulation.nights(after, 2)
    assert good in simulation.ids()
    assert simulation.backup(after).shrinkage == (notice,)


@pytest.mark.parametrize("change", HARMLESS)
def test_ordinary_changes_are_not_reported(simulation: Simulation, change: str) -> None:
    """A warning that comes every night is ignored on the night that matters."""
    before, after = HARMLESS[change]
    simulation.backup(before)
    assert simulation.backup(after).shrinkage == ()


@pytest.mark.parametrize(
    ("emptied", "api_status", "is_news"),
    [(["blog"], 0, True), (["shop"], 0, False), (["blog", "wiki"], 0, False), (["blog"], 403, False)],
)
def test_only_one_deleted_namespace_needs_no_acceptance(
    simulation: Simulation, tmp_path: Path, emptied: list[str], api_status: int, *, is_news: bool
) -> None:
    volumes = {f"volumes/{namespace}/data": {"files": 5} for namespace in emptied}
    good = simulation.backup({"topology": {}, **volumes, **_objects({"core/services": 1})}).descriptor.id
    after = {"topology": {}, **_objects({})}

    with memory_api() as api:
        api.add(NAMESPACES, {"metadata": {"name": "shop"}})
        if api_status:
            api.fail("namespaces/blog", status=api_status)

        cluster = simulation.config.cluster.model_copy(update={"kubeconfig": kubeconfig(tmp_path, api.url)})
        simulation.config = simulation.config.model_copy(update={"cluster": cluster})
        outcome = simulation.backup(after)

    assert bool(outcome.news) is is_news
    assert bool(outcome.shrinkage) is not is_news

    for _ in range(12):
        simulation.clock.advance(days=13)
        simulation.nights(after, 1)
    assert good in simulation.ids()


def test_good_point_outlives_retention_until_the_loss_is_accepted(simulation: Simulation) -> None:
    """Backup, prune and acceptance run on three machines, and none takes the pruned points for missing."""
    good = simulation.nights(rows(orders=900), 3)[-1]
    first_bad, *_ = simulation.nights(rows(orders=0), 60)
    assert good in simulation.ids()

    simulation.use_machine("laptop")
    key = signing.load_or_create_signer(simulation.config, may_create=False)
    accepted_losses.accept_shrinkage(
        [simulation.read_catalog().find(first_bad)], simulation.vaults, key, simulation.clock.now()
    )
    simulation.prune()
    assert not {good, first_bad} & set(simulation.ids())
    simulation.nights(rows(orders=0), 2)
    assert simulation.backup(rows(orders=0)).shrinkage == ()


def test_forged_acceptance_releases_nothing(simulation: Simulation) -> None:
    """Write access to the vault is not enough: the record needs the signing key."""
    good = simulation.nights(rows(orders=900), 3)[-1]
    (bad,) = simulation.nights(rows(orders=0), 1)
    accepted_losses.accept_shrinkage(
        [simulation.read_catalog().find(bad)], simulation.vaults, signer(9), simulation.clock.now()
    )
    assert good in simulation.backup(rows(orders=0)).shrinkage[0].message


def test_gradual_loss_is_reported(simulation: Simulation) -> None:
    """No single night halves the table."""
    good, *_ = [simulation.nights(rows(orders=count), 1)[0] for count in (1000, 850, 700, 560)]
    (notice,) = simulation.backup(rows(orders=450)).shrinkage
    assert good in notice.message
    assert simulation.backup(rows(orders=450)).shrinkage == (notice,)


def test_loss_is_reported_across_a_failed_backup_and_a_new_machine(simulation: Simulation) -> None:
    """The comparison needs nothing but the vault."""
    good = simulation.backup({**rows(orders=900), "topology": {}}).descriptor.id
    simulation.backup({"database/shop": None, "topology": {}})
    (notice,) = simulation.backup(rows(orders=0), machine="replacement").shrinkage
    assert good in notice.message


def test_loss_is_reported_across_a_partial_backup(simulation: Simulation) -> None:
    """The kind was unreadable in the previous point, so the one before it counts."""
    good = simulation.backup(_objects({"core/secrets": 40})).descriptor.id
    simulation.backup(_objects({}, unreadable={"v1/secrets": "forbidden"}))
    (notice,) = simulation.backup(_objects({"core/secrets": 0})).shrinkage
    assert good in notice.message


def test_hint_names_the_backup_before_the_loss_although_its_clock_was_ahead(simulation: Simulation) -> None:
    today = simulation.clock.now()
    simulation.clock.set(today + timedelta(days=365))
    good = simulation.backup(rows(orders=900)).descriptor.id

    simulation.clock.set(today)
    simulation.backup(rows(orders=0))

    catalog = simulation.read_catalog()
    newest = SelectedSource(catalog.points[0].complete_sources[0], catalog.points[0])
    (loss,) = find_avoidable_losses(catalog, RestoreRequest(), newest, anchor="database/shop", is_omitted=False)
    assert loss.hint.endswith(f"--take database/shop={good}")


@pytest.mark.hours
def test_truncated_table_from_warning_to_acceptance(site: Site, small_database: str) -> None:
    """The backup's output, the scheduler's message, status, metrics and prune agree, with real PostgreSQL and Borg."""
    with sink() as receiver:
        site.environment["NOTIFY_URL"] = f"json://{receiver.address}/"
        settings = f", {KEEP_ONE_DAY}"
        site.write({"shop": small_database}, vault=settings, extra_yaml="notify: {urls: [{env: NOTIFY_URL}]}")
        good = site.run("backup", "--scheduled", "--json").json()["id"]
        with site.connect(small_database) as connection:
            connection.execute("truncate purchase")

        assert "public.purchase: 2000 → 0 rows" in site.run("backup", "--scheduled").out
        bad = site.points()[0]["id"]
        site.run("setup", "schedule", "once", "backup")
        assert f"drkit status accept smaller/{bad}" in json.loads(receiver.sent.pop().body)["message"]
        assert any(good in reason for reason in site.run("status", "--json", expect=None).json()["reasons"])
        assert 'drkit_vault_shrunk_sources{cluster="shop",vault="databases"} 1' in site.run("status", "metrics").out
        site.run("status", "accept", f"smaller/{bad}", expect=2)
        site.run("backups", "drop", good, "--confirm", "shop", expect=16)
        assert good in site.run("backups", "prune", "--json").json()["vaults"]["databases"]["kept"]

        site.environment |= {"BEFORE": good, "AFTER": bad, "CLUSTER": "shop"}
        site.run_runbook(pages(ALERTS)["data-shrank"])
        assert good in site.run("backups", "prune", "--json").json()["vaults"]["databases"]["removed"]
        site.run("setup", "schedule", "once", "backup")
        assert [json.loads(sent.body)["type"] for sent in receiver.sent] == ["success"]
