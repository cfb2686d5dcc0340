"""The step of ``drkit init`` that gives each source a backup which drkit's own credentials cannot destroy.

It offers the Storage Box's snapshots first, because they cost only space. It offers a bucket with Object Lock if that
leaves a risk. Scripts give both in variables. Nothing is stored before it has worked in a test.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from pydantic import ValidationError

from drkit.backup.copies.run import prove_lock, sources_to_copy
from drkit.common import state
from drkit.common.errors import ConfigurationError
from drkit.common.findings import Finding
from drkit.common.redaction import register_secret
from drkit.common.text_format import format_size
from drkit.config.copy_section import CopyConfig, is_at_hetzner
from drkit.config.loader import load_config, update_config
from drkit.config.model import Config
from drkit.config.sections import Secret
from drkit.service.status.deletable_backups import DELETABLE
from drkit.service.status.storage_location import ONE_ACCOUNT, UNCOPIED_VOLUMES
from drkit.service.status.storage_risks import StorageRisks
from drkit.setup.complete_config import store_secret
from drkit.setup.dialog import Dialog
from drkit.setup.step_outcomes import attempt
from drkit.target.providers.hetzner import storage_box
from drkit.target.providers.hetzner.snapshots import turn_on_snapshots
from drkit.target.providers.hetzner.tokens import probe_token
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.points.archive_names import slug
from drkit.vault.site import open_site

_TOKEN_VARIABLE = "STORAGE_BOX_TOKEN"  # noqa: S105 - a name
_URL_VARIABLE = "BUCKET_URL"
_KEY_VARIABLES = {"access_key": "BUCKET_ACCESS_KEY", "secret_key": "BUCKET_SECRET_KEY"}

_COPY_NAME = "offsite"
_ACTION_SECONDS = 120.0
_CHEAP_VOLUME_BYTES = 10 * 1000**3
"""Larger volumes are copied only after an explicit yes: a lock cannot be shortened, so neither can its bill."""


def offer_undeletable_copy(file: Path, environment: Mapping[str, str], dialog: Dialog) -> Iterator[Finding]:
    """Set up what the variables name, and ask for what the status still misses. This needs a backup."""
    risks = StorageRisks(file)

    if token := environment.get(_TOKEN_VARIABLE, "").strip():
        yield from attempt("snapshots", _use_token(file, token))

    if url := environment.get(_URL_VARIABLE, "").strip():
        keys = {setting: environment.get(variable, "").strip() for setting, variable in _KEY_VARIABLES.items()}
        yield from attempt("copies", _add_bucket(file, url, keys, dialog))

    config = load_config(file)
    has_remote_vault = any(vault.is_remote for vault in config.vaults.values())
    if not (dialog.interactive and has_remote_vault):
        return

    with dialog.working() as progress, progress.task("risks", step="checking whether the backups can be deleted"):
        present = risks.read()

    while DELETABLE in present and storage_box.vault_names(config):
        outcome = _ask_for_token(file, dialog, present[DELETABLE])
        if outcome is None:
            break

        yield outcome
        present = risks.read()

    if not config.copies and present.keys() & {DELETABLE, ONE_ACCOUNT}:
        yield from _ask_for_bucket(file, dialog)
    elif UNCOPIED_VOLUMES in present:
        yield from attempt("copies", _add_volumes(file, dialog))


# Snapshots


def _ask_for_token(file: Path, dialog: Dialog, risk: str) -> Finding | None:
    """Return what was done with the first token that works, or None if the user skips the question."""
    dialog.show(f"{risk}.")
    dialog.show(
        "With a read-only token of the Storage Box's own project, drkit watches its snapshots."
        " With a Read & Write token, drkit turns them on, and does not store the token."
    )

    while token := dialog.ask_secret(f"{_TOKEN_VARIABLE} (not shown; empty to skip)", default="").strip():
        (outcome,) = attempt("snapshots", _use_token(file, token))
        if not outcome.is_failure:
            return outcome

        dialog.reject(outcome.message, outcome.hint)

    return None


def _use_token(file: Path, token: str) -> Iterator[str]:
    """Turn snapshots on with a write token, or store a read-only one. Yield what was done."""
    config = load_config(file)
    may_write = probe_token(register_secret(token), _TOKEN_VARIABLE, needs_write=False).may_write
    api = storage_box.connect(token, timeout=_ACTION_SECONDS)

    boxes_by_vault = {}
    for name, vault in config.vaults.items():
        if name not in config.derived_vaults and (box := storage_box.find_storage_box(api, vault.url)):
            boxes_by_vault[name] = box

    if not boxes_by_vault:
        message = f"{_TOKEN_VARIABLE}: the token's project has no Storage Box with a vault"
        raise ConfigurationError(message, "use a token of the Storage Box's project")

    boxes = {box.id: box for box in boxes_by_vault.values()}
    if may_write:
        for box in boxes.values():
            turn_on_snapshots(api, box)
        yield "snapshots are on; delete this token at Hetzner, because drkit needs only a read-only one"
        return

    stored = store_secret(file, f"storage-box-{min(boxes)}.token", token)
    update_config(file, {("vaults", name, "storage_box", "token"): dict(stored) for name in boxes_by_vault})
    yield f"stored: {stored['file']}, a read-only token with which drkit watches the snapshots"


# A bucket


def _ask_for_bucket(file: Path, dialog: Dialog) -> Iterator[Finding]:
    dialog.show(
        "An S3 bucket with Object Lock at another provider survives a theft of drkit's keys, and the loss of your"
        " Hetzner account. Its address looks like https://ENDPOINT/BUCKET."
    )

    while url := dialog.ask(f"{_URL_VARIABLE} (empty to skip)", default=""):
        keys = {setting: dialog.ask_secret(f"{name} (not shown)").strip() for setting, name in _KEY_VARIABLES.items()}

        (outcome,) = attempt("copies", _add_bucket(file, url, keys, dialog))
        if not outcome.is_failure:
            yield outcome
            return

        dialog.reject(outcome.message, outcome.hint)


def _add_bucket(file: Path, url: str, keys: Mapping[str, str], dialog: Dialog) -> Iterator[str]:
    """Add a locked copy, or replace the access key of the one at this address. Yield what was done."""
    config = load_config(file)
    settings = _test_bucket(file, config, url, keys)

    name = next((name for name, copy in config.copies.items() if copy.url == settings.url), None)
    section: dict[str, object] = {}
    if name is None:
        if _COPY_NAME in {*config.copies, *config.vaults}:
            message = f"{_URL_VARIABLE}: {file} already uses the name {_COPY_NAME}"
            raise ConfigurationError(message, "add this bucket under copies, with another name")

        name = _COPY_NAME
        section = {"url": settings.url, "volumes": _should_copy_volumes(file, settings, dialog)}

    for setting, value in keys.items():
        file_name = f"{slug(config.cluster.name)}.{slug(name)}.{setting.replace('_', '-')}"
        section[setting] = store_secret(file, file_name, value)

    update_config(file, {("copies", name, setting): value for setting, value in section.items()})
    yield f"copy {name}: {settings.url} refused to delete a locked test object"


def _test_bucket(file: Path, config: Config, url: str, keys: Mapping[str, str]) -> CopyConfig:
    """Return settings for a copy of everything, or raise ``DrkitError`` unless the bucket takes the keys and locks."""
    with TemporaryDirectory(dir=file.parent) as directory:
        references = {}
        for setting, value in keys.items():
            if not value:
                raise ConfigurationError(f"{_KEY_VARIABLES[setting]} is empty", "create an access key for the bucket")

            path = Path(directory, setting)
            state.write_durably(path, register_secret(value))
            references[setting] = Secret(file=path)

        try:
            settings = CopyConfig.model_validate({"url": url, "volumes": True, **references})
        except ValidationError:  # its text quotes the address, which may have a password
            raise ConfigurationError(f"{_URL_VARIABLE}: expected https://ENDPOINT/BUCKET") from None

        with_copy = config.model_copy(update={"copies": {_COPY_NAME: settings}})
        prove_lock(StoredCopy(_COPY_NAME, with_copy), datetime.now(UTC))

    return settings


def _add_volumes(file: Path, dialog: Dialog) -> Iterator[str]:
    """Offer to add the volumes to a copy that is outside the Hetzner account."""
    outside = {name: copy for name, copy in load_config(file).copies.items() if not is_at_hetzner(copy.url)}
    name = min(outside)

    if _should_copy_volumes(file, outside[name].model_copy(update={"volumes": True}), dialog):
        update_config(file, {("copies", name, "volumes"): True})
        yield f"copy {name}: it has the volumes too from now on"


def _should_copy_volumes(file: Path, settings: CopyConfig, dialog: Dialog) -> bool:
    site = open_site(file)
    if not site.config.volume_vaults:
        return False

    sources_by_point = sources_to_copy(site, site.read_catalog(), settings)
    size = sum(entry.size for entries in sources_by_point.values() for entry in entries if entry.linked)

    question = f"Copy the volumes too? Each daily copy has all their data, now {format_size(size)}, and stays 30 days."
    return dialog.confirm(question, default=size <= _CHEAP_VOLUME_BYTES)
