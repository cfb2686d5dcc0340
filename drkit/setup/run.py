"""``drkit init``: from nothing to a backup that was restored in a test, and a schedule that repeats it.

It asks everything first, and writes only to the configuration's directory meanwhile. It then lists what it will change
elsewhere, and works without another question.

Every step looks at what exists, and adds only what is missing. So after a failure, or after the cluster has changed,
the user runs the same command again.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from drkit.backup.recovery_key.key import RecoveryKey
from drkit.cluster.nodes.owner_keys import offering_owner_keys
from drkit.common import process
from drkit.common.errors import DrkitError, UsageError, VaultUnreachable
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.config.cluster_identity import expected_uid
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase
from drkit.config.setup_names import find_name_owner, find_neighbor
from drkit.service.schedule.install_service import holding_sudo
from drkit.service.status.model import ClusterStatus
from drkit.service.status.run import read_status
from drkit.setup import questions
from drkit.setup.bind_cluster import bind_cluster
from drkit.setup.changes import list_changes, setup_record
from drkit.setup.chart.offer_downloads import offer_downloads
from drkit.setup.chart.values import enable_chart, link_values, require_dead_mans_switch, require_read_credentials
from drkit.setup.complete_config import add_basics, add_target, find_unused_location, relocate_vaults
from drkit.setup.config_file import OTHER_SETUP_HINT
from drkit.setup.dialog import Dialog
from drkit.setup.discover import NO_TOKEN, PLACEHOLDER_VAULT_URL, TOKEN_VARIABLE, DiscoveredCluster, discover_cluster
from drkit.setup.lock import lock_setup
from drkit.setup.node_key import add_node_key
from drkit.setup.offer_outside_databases import offer_outside_databases
from drkit.setup.offer_rehearsals import offer_rehearsals
from drkit.setup.offer_skipping import offer_skipping
from drkit.setup.offer_undeletable_copy import offer_undeletable_copy, start_snapshots
from drkit.setup.offer_wal import offer_wal_archiving, start_wal_archiving
from drkit.setup.protect import complete_config, ensure_backup, find_applications, protect
from drkit.setup.recovery_key import ensure_recovery_key, list_login, prepare_recovery_login, show_recovery_key
from drkit.setup.request import InitRequest
from drkit.setup.start_jobs import describe_chart_installation
from drkit.setup.step_outcomes import attempt
from drkit.setup.vault_access import KeyUploads, open_reached_vaults, reach_vaults, upload_keys
from drkit.setup.vault_keys import follow_moved_vaults
from drkit.setup.write_files import SetupRequest, SetupResult, parse_vault_location, update_schema, write_setup
from drkit.sources.downloads.consent import allow_downloads, known_answer
from drkit.sources.postgres.wal.enable import ArchivingOffer
from drkit.target.providers.hetzner.tokens import probe_token
from drkit.vault.local_state import forget_former_addresses
from drkit.vault.points.applications import Application
from drkit.vault.site import open_site, read_own_config


@dataclass(frozen=True, kw_only=True)
class InitResult:
    """What ``drkit init`` has done.

    Attributes:
        created: the keys of a new setup, or of a cluster or database that was added; otherwise None.
        next_step: what the user has to do besides the findings of the status, if anything.
        applications: with ``--config-only``, what the first backup will protect. Otherwise the status has them.
        steps: the outcome of each step that follows the writing. A failed step has not stopped the others.
        status: the status at the end; None if the command stopped after writing the configuration.
    """

    created: SetupResult | None
    next_step: str = ""
    applications: tuple[Application, ...] = ()
    steps: tuple[Finding, ...] = ()
    status: ClusterStatus | None = None


@dataclass(kw_only=True)
class _Answers:
    """What the user has chosen, and drkit does only after the last question."""

    uploads: KeyUploads
    archiving: list[ArchivingOffer] = field(default_factory=list)
    snapshot_tokens: list[str] = field(default_factory=list, repr=False)
    stored_key: RecoveryKey | None = None


def run_init(request: InitRequest, dialog: Dialog, reporter: Reporter) -> InitResult:
    """Create or complete a setup, take the first backup, and start the jobs.

    Raises:
        UsageError: the options describe another setup than the existing configuration.
        DrkitError: a vault cannot be reached, or nothing could be backed up.
    """
    file = request.file.resolve()
    owner_key = request.options.login.key

    with lock_setup(file, "drkit init", reporter):
        location = parse_vault_location(request.options.vault)
        request = replace(request, options=replace(request.options, vault=location))

        if request.file.exists():
            created = _extend_setup(request, dialog, reporter)
        else:
            _require_unused_place(request)
            created = _write_setup(request, dialog, reporter)
            forget_former_addresses(load_config(file))
        list_login(file)
        if request.config_only:
            add_basics(file, request.choices)
        if request.config_only and request.choices.spares:
            for outcome in add_target(file, request.choices):
                reporter.note(outcome)

        if next_step := _find_next_step(request, created):
            with offering_owner_keys(owner_key):
                applications = find_applications(load_config(file), reporter) if request.config_only else ()
            return InitResult(created=created, next_step=next_step, applications=applications)

        if request.kubernetes:
            enable_chart(file)

        with ExitStack() as logins:
            answers = _Answers(uploads=KeyUploads(logins, dialog, upload=request.upload_keys))
            with offering_owner_keys(owner_key):
                steps = _show_steps(dialog, _ask_everything(request, dialog, answers))

            if not _agree_on_changes(file, dialog, answers):
                dialog.show(f"nothing was changed outside {file.parent}")
                return InitResult(created=created, next_step=_repeat_command(request))

            with holding_sudo(load_config(file), file) if dialog.interactive else nullcontext():
                if dialog.interactive:
                    dialog.show("That was the last question. drkit now works alone.")
                steps += _show_steps(dialog, _work_alone(request, dialog.unattended(), answers))

        site = open_site(file)
        with dialog.working() as progress, progress.task("status", step="checking what is left to do"):
            status, _ = read_status(site, progress)

        awaits_rehearsal = site.config.rehearsal.budget and status.rehearsal is None
        next_step = describe_chart_installation(site) or ("drkit rehearse" if awaits_rehearsal else "")
        return InitResult(created=created, next_step=next_step, steps=tuple(steps), status=status)


def _ask_everything(request: InitRequest, dialog: Dialog, answers: _Answers) -> Iterator[Finding]:
    """Write the answers to the configuration, or to ``answers`` if they need a change elsewhere first.

    Raises:
        ConfigurationError: the Helm chart would have no dead man's switch, or no read-only token.
    """
    file = request.file.resolve()

    yield from complete_config(file, questions.read_secrets(request, dialog))
    yield from offer_wal_archiving(file, dialog.confirm, answers.archiving)
    yield from offer_outside_databases(file, dialog)
    yield from attempt("volumes", offer_skipping(file, dialog))

    config = load_config(file)
    if config.kubernetes:
        require_dead_mans_switch(config)
        require_read_credentials(config)

    _reach_or_ask_again(request, dialog, answers.uploads)
    yield from offer_undeletable_copy(file, request.options.environment, dialog, answers.snapshot_tokens)
    yield from offer_rehearsals(file, request.rehearsal_budget, dialog)

    # This comes last, because the key has the addresses of the vaults and of the bucket.
    if dialog.interactive:
        with suppress(DrkitError):  # the backups come first, and ensure_recovery_key reports it
            prepare_recovery_login(file, answers.uploads)
        with suppress(DrkitError):
            answers.stored_key = show_recovery_key(file, dialog)


def _agree_on_changes(file: Path, dialog: Dialog, answers: _Answers) -> bool:
    """List the changes that no earlier run has listed, and return whether the user lets drkit start."""
    config = load_config(file)
    archived = [offer.stream.entries[0].model_copy(update={"continuous": True}) for offer in answers.archiving]
    limited = [offer.stream.entries[0] for offer in answers.archiving if offer.needs_limit]

    record = setup_record(config).read()
    record = record.replace(
        slot_limits=[*record.slot_limits, *(entry for entry in limited if entry not in record.slot_limits)],
        has_snapshots=record.has_snapshots or bool(answers.snapshot_tokens),
    )

    planned = config.model_copy(update={"databases": [*config.databases, *archived]})
    may_download = known_answer() or (known_answer() is None and dialog.interactive)
    changes = list_changes(planned, file, record, may_download=may_download)

    if new := [change for change in changes if change.id not in record.announced]:
        dialog.announce(new)
        dialog.show("`drkit uninstall` takes this back, and keeps the backups.")
        if not dialog.confirm("Start?"):
            return False

    if may_download:
        allow_downloads()

    setup_record(config).write(
        record.replace(announced=[change.id for change in changes], removed=[], may_delete_files=False)
    )
    return True


def _work_alone(request: InitRequest, dialog: Dialog, answers: _Answers) -> Iterator[Finding]:
    file = request.file.resolve()

    with _suggesting_another_place(file):
        upload_keys(file, answers.uploads)

    # This ends before the first backup, which so proves drkit's own key.
    with offering_owner_keys(request.options.login.key):
        yield from add_node_key(file)

    yield from start_wal_archiving(file, answers.archiving)
    yield from attempt("snapshots", start_snapshots(file, answers.snapshot_tokens))
    if load_config(file).kubernetes:
        yield from attempt("chart", link_values(file, Path.cwd()))

    with dialog.working() as progress:
        outcomes = list(ensure_backup(file, progress))
    yield from outcomes
    yield from offer_downloads(file)

    key_steps = ensure_recovery_key(file, dialog, upload=request.upload_keys, stored=answers.stored_key)
    yield from attempt("recovery key", key_steps)

    with dialog.working() as progress:
        outcomes = list(protect(file, progress))
    yield from outcomes


def _write_setup(request: InitRequest, dialog: Dialog, reporter: Reporter) -> SetupResult:
    """Find out what to back up, and write the settings and keys for it."""
    options = request.options
    if request.database:
        discovery = DiscoveredCluster(name=options.name, vault=options.vault, database=request.database)
    else:
        discovery = discover_cluster(options)

    connection_string = ""
    if request.database or questions.wants_one_database(discovery, dialog):
        dsn, connection_string = questions.read_connection(dialog)
        reporter.note(f"connected to {dsn.display_name}")
        database = request.database or dsn.database or "postgres"
        discovery = DiscoveredCluster(name=options.name, vault=options.vault, database=database)
    elif dialog.interactive and not discovery.machines:
        discovery = questions.ask_for_cluster(options, dialog) or discovery

    token = options.environment.get(TOKEN_VARIABLE, "")
    will_ask_for_token = dialog.interactive and not request.config_only

    misses_addresses = any(discovery.ssh_error(node) for node in discovery.machines)
    if misses_addresses and will_ask_for_token and not (token or request.choices.spares):
        token = questions.ask_for_early_token(dialog)
        if token:
            environment = {**options.environment, TOKEN_VARIABLE: token}
            discovery = discover_cluster(replace(options, kubeconfig=discovery.kubeconfig, environment=environment))

    if dialog.interactive:
        discovery = questions.ask_for_addresses(discovery, dialog)

    if will_ask_for_token:
        # Do not report the Hetzner token as missing: questions.read_secrets asks for it later.
        discovery = discovery.replace(missing=tuple(item for item in discovery.missing if item.code != NO_TOKEN))

    if discovery.project:
        probe_token(token, TOKEN_VARIABLE, needs_write=True)  # raises for a read-only token, before it is stored

    # This follows the questions, because a user who has chosen a single database needs no hints about a cluster.
    dialog.show(discovery)
    discovery = questions.choose_name_and_vault(request, discovery, dialog)

    result = write_setup(SetupRequest(to=request.file, found=discovery, dsn=connection_string, token=token))
    new_files = ", ".join(path.name for path in result.created)
    dialog.show(f"written: {request.file}, and beside it: {new_files or 'no new key'}")
    return result


def _reach_or_ask_again(request: InitRequest, dialog: Dialog, uploads: KeyUploads) -> None:
    """Log in to the vaults. Until the first backup, the user can correct their address, or try the same one again."""
    file = request.file.resolve()

    while True:
        try:
            reach_vaults(file, request.host_key, dialog, uploads)
            with _suggesting_another_place(file):
                open_reached_vaults(file, uploads, may_be_empty=bool(request.options.vault))
        except VaultUnreachable as error:
            process.check_interrupt()
            location = find_unused_location(file)
            if not (dialog.interactive and location):
                raise
            dialog.reject(error.message, error.hint)
        else:
            return

        answer = questions.ask_for_vault(dialog, location, for_chart=load_config(file).kubernetes is not None)
        for message in relocate_vaults(file, answer):
            dialog.show(message)
        list_login(file)


@contextmanager
def _suggesting_another_place(file: Path) -> Iterator[None]:
    try:
        yield
    except DrkitError as error:
        if not error.hint and find_unused_location(file):
            error.hint = "to choose another place: drkit init --vault USER@HOST:DIR"
        raise


def _repeat_command(request: InitRequest) -> str:
    command = "drkit init --kubernetes" if request.kubernetes else "drkit init"
    if owner_key := request.options.login.key:
        command += f" --ssh-key {shlex.quote(str(owner_key))}"
    return command


def _find_next_step(request: InitRequest, created: SetupResult | None) -> str:
    """Return what the user has to do before the setup can take a backup, or an empty string."""
    command = _repeat_command(request)

    if created and not (created.found.database or created.found.machines):
        return f"{command} --kubeconfig FILE (or --database NAME, for one PostgreSQL database)"
    if _has_placeholder(load_config(request.file)):
        return f"{command} --vault USER@HOST:DIR"
    if request.config_only:
        return f"review the file, then run: {command}"
    return ""


def _require_unused_place(request: InitRequest) -> None:
    """Refuse a new setup that would share its key files or its records with another one."""
    if neighbor := find_neighbor(request.file):
        raise UsageError(f"the keys of {neighbor} are in that directory", OTHER_SETUP_HINT)

    if owner := find_name_owner(request.options.name, besides=request.file):
        raise UsageError(f"{owner.file} already uses the name {request.options.name}", "choose another --name")


def _extend_setup(request: InitRequest, dialog: Dialog, reporter: Reporter) -> SetupResult | None:
    """Add the database or the cluster that the options name, and return the result if the setup did not have it."""
    file = request.file.resolve()
    config, _ = read_own_config(file)
    options = request.options

    has_new_source = _has_new_source(request, config)
    _require_same_setup(request, config, has_new_source=has_new_source)
    update_schema(file)

    if not has_new_source:
        with offering_owner_keys(options.login.key):
            bind_cluster(file, options.kubeconfig)

    if options.vault:
        for message in relocate_vaults(file, options.vault):
            reporter.note(message)
    follow_moved_vaults(file, load_config(file))

    if not has_new_source:
        return None

    # A vault that is missing goes beside the others.
    options = replace(options, name=config.cluster.name, vault=_vault_location(load_config(file)))
    return _write_setup(replace(request, options=options), dialog, reporter)


def _has_new_source(request: InitRequest, config: Config) -> bool:
    databases = [entry.name for entry in config.databases if isinstance(entry, DsnDatabase)]
    if request.database:
        return request.database not in databases

    cluster = config.cluster
    if request.options.kubeconfig:
        return not (cluster.servers or expected_uid(cluster))

    return not (cluster.is_configured or databases)  # the first run has found nothing


def _require_same_setup(request: InitRequest, config: Config, *, has_new_source: bool) -> None:
    """Refuse options that contradict the configuration. ``bind_cluster`` tests the kubeconfig."""
    cluster = config.cluster
    options = request.options

    given_and_configured = {
        "--name": (options.name, cluster.name),
        "--ssh-known-hosts": (options.login.known_hosts, cluster.ssh.known_hosts),
        "--ssh-port": (options.login.port, cluster.ssh.port),
    }
    for option, (given, configured) in given_and_configured.items():
        is_added = has_new_source and not configured
        if given and given != configured and not is_added:
            message = f"{request.file} already exists, with another value for {option}"
            raise UsageError(message, f"to add to it, omit {option}; {OTHER_SETUP_HINT}")

    questions.require_same_database(request.database, config)

    # The vaults of the other sources must not move because the user meant a place for the new one.
    is_other_place = options.vault and options.vault.rstrip("/") != _vault_location(config)
    if has_new_source and is_other_place and not _has_placeholder(config):
        message = f"{request.file} already exists, and has its vaults elsewhere"
        raise UsageError(message, f"to add to it, omit --vault; {OTHER_SETUP_HINT}")

    if _has_placeholder(config) and not (options.vault or has_new_source):
        raise UsageError(f"{request.file} has no place for backups yet", "add --vault USER@HOST:DIR")


def _vault_location(config: Config) -> str:
    """Return the directory that has the first vault."""
    first_vault = next(iter(config.vaults.values()))
    location, _, _ = first_vault.url.rstrip("/").rpartition("/")
    return location


def _has_placeholder(config: Config) -> bool:
    return any(vault.url.startswith(PLACEHOLDER_VAULT_URL) for vault in config.vaults.values())


def _show_steps(dialog: Dialog, steps: Iterable[Finding]) -> list[Finding]:
    """Show each outcome as soon as it is known, so that it appears before the next step's question."""
    shown = []
    for step in steps:
        dialog.show(step)
        shown.append(step)
    return shown
