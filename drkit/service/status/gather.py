"""Gather all facts of the status, from one listing of the vaults and from the records on this machine."""

from __future__ import annotations

from collections.abc import Iterable

from drkit.backup.recovery_key.check import check_recovery
from drkit.backup.recovery_key.risk_record import accepted_risks
from drkit.backup.shrinkage import unaccepted_losses
from drkit.backup.source_history import read_backup_history
from drkit.backup.verify.known_problems import failed_trials, known_problems
from drkit.backup.verify.recoverability import assess_recoverability, backup_interval
from drkit.cluster.kube.expiry import check_expiry
from drkit.cluster.kube.kubeconfig import official_client
from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import NoRepository
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state_files import list_unreadable_records
from drkit.config.model import Config
from drkit.restore.engine.listing import list_running_restores
from drkit.service.schedule import job_records
from drkit.service.status.copies import read_copy_facts
from drkit.service.status.coverage import read_gaps
from drkit.service.status.deletable_backups import read_deletable_findings
from drkit.service.status.drills import read_drill_facts
from drkit.service.status.facts import StatusFacts
from drkit.service.status.leftovers import check_leftover_databases, check_node_leftovers, check_open_firewalls
from drkit.service.status.live_cluster import read_live_cluster
from drkit.service.status.points import describe_points, read_catalog_views
from drkit.service.status.rehearsals import read_rehearsal_facts
from drkit.service.status.restores import read_full_restores, read_restores, read_unadopted_restore
from drkit.service.status.space import read_storage_facts
from drkit.service.status.storage_location import check_one_account, find_newest_archives, find_onsite_vaults
from drkit.service.status.targets import read_target_findings
from drkit.service.status.vault_keys import read_key_findings
from drkit.service.status.vaults import find_unused_vaults, read_vault_facts
from drkit.service.status.verification import configured_deep_interval
from drkit.sources.kinds import KINDS, read_continuous_status
from drkit.target.providers.hetzner.storage_box import StorageBoxLookup
from drkit.vault.linked_archives import LinkedArchives
from drkit.vault.points.catalog import list_vaults
from drkit.vault.points.missing_archives import read_all_recorded_archives
from drkit.vault.site import Site

_BACKGROUND_READS = 5


def gather_facts(site: Site, clock: Clock, reporter: Reporter, deliveries: Iterable[Finding] = ()) -> StatusFacts:
    """Return the current facts. A vault or copy that cannot be read is a fact, not an exception.

    Args:
        deliveries: the reasons why a failure might not reach the user.
    """
    config = site.config
    cluster = config.cluster.name

    # Read the records first: a backup that is sealed after the vaults were listed would look missing.
    recorded = read_all_recorded_archives(site.vaults, cluster)
    with process.thread_pool(1, "status") as pool:
        listing = pool.submit(list_vaults, site.slug, site.vaults)
        _import_while_waiting(config)
        listings = listing.result()
    now = clock.now()

    views = read_catalog_views(site, listings, recorded)
    catalog = views.regular

    backups = assess_recoverability(config, catalog, now, views.descriptor)
    source_names = [source.source for source in backups.sources]
    newest_archives = find_newest_archives(catalog, backups)
    onsite_vaults = find_onsite_vaults(config, newest_archives)
    first_backup = min((point.created for point in catalog.points), default=now)

    linked = LinkedArchives()
    boxes = StorageBoxLookup()
    reachable = {name: vault for name, vault in site.vaults.items() if name not in listings.failed}
    unreachable = [name for name, error in listings.failed.items() if not isinstance(error, NoRepository)]

    # These mostly wait for other machines. They end before the accepted risks are read, because the check of the
    # recovery key restores those if their record was lost.
    with process.thread_pool(_BACKGROUND_READS, "status") as pool:
        unreadable_volumes = pool.submit(linked.find_unreadable, reachable, newest_archives)
        recovery = pool.submit(check_recovery, site, views.listed.points, unreachable)
        continuous = pool.submit(read_continuous_status, site, reporter)
        live_cluster = pool.submit(read_live_cluster, config)
        open_firewalls = pool.submit(check_open_firewalls, config)

        targets = read_target_findings(site, views.restorable, listings, recorded, linked, reporter)
        vaults = tuple(read_vault_facts(name, config, listings, catalog, now, boxes) for name in site.vaults)
        deletable = tuple(read_deletable_findings(config, newest_archives, onsite_vaults, first_backup, now, boxes))
        pool.shutdown()  # wait inside the block, so that a signal stops their programs

    trials = failed_trials(cluster).read()
    restore_skipped = frozenset(name for name in source_names if config.verify.skips_restore(name))

    return StatusFacts(
        now=now,
        # What is backed up.
        status=backups,
        backup_interval=backup_interval(config),
        points=describe_points(catalog, only_read={*trials, *restore_skipped}),
        history=read_backup_history(cluster, catalog.points, source_names, now),
        shrinkage=tuple(unaccepted_losses(catalog.points)),
        continuous=continuous.result(),
        gaps=read_gaps(site, catalog, backups),
        # Where it is stored.
        vaults=vaults,
        storages=read_storage_facts(config, listings.failed, now),
        vault_error=listings.fatal_error,
        unused_vaults=find_unused_vaults(config, views.descriptor),
        unreadable_volumes=unreadable_volumes.result(),
        copies=read_copy_facts(site, views.listed),
        onsite_vaults=onsite_vaults,
        deletable=deletable,
        one_account=tuple(check_one_account(config, newest_archives)),
        # Whether it was tested.
        failed_trials=trials,
        restore_skipped=restore_skipped,
        verification_failures={subject: problem.message for subject, problem in known_problems(cluster).read().items()},
        deep_verify_interval=configured_deep_interval(config),
        drills=read_drill_facts(cluster),
        # Whether it can come back.
        recovery=recovery.result(),
        targets=targets,
        restores=read_restores(config),
        full_restores=read_full_restores(config),
        rehearsals=read_rehearsal_facts(config, now),
        unadopted=read_unadopted_restore(config),
        health=live_cluster.result().health,
        running_restores=list_running_restores(cluster),
        live_cluster=live_cluster.result().findings,
        leftovers=(*open_firewalls.result(), *check_leftover_databases(cluster), *check_node_leftovers(cluster)),
        # Whether it will stay that way.
        jobs=() if config.is_remote_control else job_records.read_job_facts(config, site.file, now),
        scheduler=None if config.is_remote_control else job_records.read_scheduler_facts(config),
        deliveries=tuple(deliveries),
        expiring=tuple(check_expiry(config.cluster, now)),
        vault_keys=tuple(read_key_findings(site, reachable, now)),
        accepted_risks=accepted_risks(cluster).read(),
        # This comes last, because reading the other facts adds to it.
        unreadable_records=tuple(list_unreadable_records()),
    )


def _import_while_waiting(config: Config) -> list[object]:
    """Import the slowest modules that the status will need. Reading ``restorer`` does the import."""
    modules: list[object] = [kind.restorer for kind in KINDS.values() if config.rebuild_targets]
    if config.cluster.kubeconfig is not None:
        modules.append(official_client())
    return modules
