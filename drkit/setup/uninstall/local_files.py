"""Delete a setup's files on this machine, once they are not the last way to open its backups.

Files are deleted by name, never a whole directory of the user. So a vault beside ``drkit.yaml`` stays, and so do the
user's own keys and the files of another setup.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

from drkit.backup.recovery_key.check import check_recovery
from drkit.backup.recovery_key.key import RecoveryKey, draft_file, read_record, record_file, require_record
from drkit.backup.recovery_key.publish import Effort, publish
from drkit.backup.recovery_key.sealed import KEYS
from drkit.cluster.nodes.owner_keys import is_personal
from drkit.common import state
from drkit.common.config_location import user_config_directory
from drkit.common.errors import NoRepository, PreflightFailed, VaultUnreachable
from drkit.common.progress import Reporter
from drkit.config.model import Config
from drkit.config.references import find_secret_references, key_file_name
from drkit.config.secrets import NEXT_SUFFIX, PREVIOUS_SUFFIX
from drkit.config.sections import Secret
from drkit.config.setup_names import NameOwner, has_other_owner, list_other_setups
from drkit.setup.config_file import SCHEMA_FILE
from drkit.setup.discover import AUTHORIZED_KEYS_FILE, TOKEN_FILE
from drkit.setup.recovery_key import LOGIN_FILE, check_users_key
from drkit.vault.borg_command import vault_identity
from drkit.vault.points.archive_names import slug
from drkit.vault.site import Site

_GENERATED = (
    *("*.passphrase", "signing.key", "copies.key"),
    *("*.ssh-key", "*.prune-key", "*.space-key", "*.node-key", "known_hosts", "cluster.kubeconfig"),
    *(TOKEN_FILE, "storage-box-*.token", "*.read-token", "*.dns-token", "*.dns-read-token", "dns-command"),
    *("*.dsn", "*.notify-url", "*.ping-url", "*.access-key", "*.secret-key"),
)
"""The names that ``drkit init`` gives to the files that a setting refers to."""
_COMPANIONS = (".pub", NEXT_SUFFIX, PREVIOUS_SUFFIX)
_NAMED_BY_TARGET = frozenset({"restores", "reports", "programs"})
"""The entries of these directories have other names than those of setups."""


def may_have_backups(site: Site) -> bool:
    """Return False only for a setup that has never stored anything. Raises ``DrkitError`` if that is unknown."""
    if site.verifier.keys or read_record(site.file):
        return True

    for vault in site.vaults.values():
        try:
            vault.info()
        except NoRepository:
            continue
        except VaultUnreachable:
            is_unfinished_init = draft_file(site.file).exists()  # the account may not have got the keys yet
            if is_unfinished_init:
                continue

        return True

    return False


def require_working_key(site: Site, key: RecoveryKey | None, key_file: Path | None, reporter: Reporter) -> None:
    """Raise ``DrkitError`` unless the user's own copy of the recovery key opens the backups, with all present keys."""
    record = require_record(site.file)
    if key is None:
        message = "they open the backups, and you have not shown your recovery key"
        raise PreflightFailed(message, "drkit uninstall --recovery-key FILE")

    with suppress(PreflightFailed):  # another installation has taken over; the comparison below decides
        publish(site, record, Effort.TAKE_OVER)

    check_users_key(key, key_file, site.file, reporter)
    for finding in check_recovery(site, site.read_catalog().points).findings:
        if finding.is_failure:
            raise PreflightFailed(finding.message, finding.hint)


def delete_local_files(config: Config, file: Path, last: Path) -> None:
    """Delete the keys, records and caches, then the configuration, and then ``last``. Raises ``OSError``."""
    others = list_other_setups(file)
    is_only_setup = not (others or has_other_owner(file))
    foreign = {path for other in others for path in _setup_files(other.config, other.file)}

    for path in _setup_files(config, file) - foreign:
        path.unlink(missing_ok=True)

    protected = [file, *_local_vaults(config), *_referenced_files(config)]
    roots = [state.cache_dir(), state.state_dir()]
    for path in _own_records(config, others, roots):
        _delete(path, protected=[*protected, last])

    file.unlink()
    last.unlink(missing_ok=True)

    if is_only_setup:
        for root in roots:
            _delete(root, protected=protected)

    for directory in (file.with_name(KEYS), file.parent):
        if directory.name in {KEYS, "drkit"} or directory.parent == user_config_directory():
            with suppress(OSError):  # it has a vault, or files of the user
                directory.rmdir()


def _setup_files(config: Config, file: Path) -> set[Path]:
    files = {record_file(file), draft_file(file)}
    files |= {file.with_name(name) for name in (SCHEMA_FILE, AUTHORIZED_KEYS_FILE, LOGIN_FILE)}
    files.add(file.with_name(KEYS) / key_file_name("cluster.kubeconfig"))  # after a rebuild, no setting refers to it

    for path in _referenced_files(config):
        is_from_init = path.parent == file.parent and any(fnmatch(path.name, name) for name in _GENERATED)
        is_from_recovery_key = path.parent == file.with_name(KEYS) and _has_name_of_setting(path, config)

        if (is_from_init or is_from_recovery_key) and not is_personal(path):
            files |= {path, *(path.with_name(path.name + suffix) for suffix in _COMPANIONS)}

    return files


def _has_name_of_setting(path: Path, config: Config) -> bool:
    return any(path.name == key_file_name(reference.name) for reference in find_secret_references(config))


def _referenced_files(config: Config) -> Iterator[Path]:
    for reference in find_secret_references(config):
        path = reference.value.file if isinstance(reference.value, Secret) else reference.value
        if path is not None:
            yield path


def _local_vaults(config: Config) -> list[Path]:
    """Return the directories with the vaults, beside which are the volumes and what the recovery key opens."""
    return [Path(vault.url).parent for vault in config.vaults.values() if not vault.is_remote]


def _own_records(config: Config, others: Iterable[NameOwner], roots: Iterable[Path]) -> Iterator[Path]:
    """Yield the records and caches that are named after the setup or one of its vaults."""
    names = {slug(config.cluster.name)} - {slug(other.config.cluster.name) for other in others}
    vaults = {vault_identity(vault.url) for vault in config.vaults.values()}
    vaults -= {vault_identity(vault.url) for other in others for vault in other.config.vaults.values()}

    for root in roots:
        for path in (*root.glob("*"), *root.glob("*/*"), *root.glob("borg/.cache/borg/*")):
            stem, _, _ = path.name.partition(".")
            is_in_subject = path.parent != root and path.parent.name not in _NAMED_BY_TARGET
            if (is_in_subject and stem in names) or any(vault in path.name for vault in vaults):
                yield path

        for name in names:  # these have the name of a recovery key
            yield from root.glob(f"recovery/{name}-????????.*")


def _delete(path: Path, *, protected: Iterable[Path]) -> None:
    """Delete a file or a tree, unless the user has put something that must stay into it."""
    if any(kept.exists() and kept.resolve().is_relative_to(path.resolve()) for kept in protected):
        return

    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
