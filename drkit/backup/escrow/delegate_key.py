"""``drkit keys delegate``: a signing key for the jobs that back up only databases."""

from __future__ import annotations

from pathlib import Path

from drkit.common.config.model import Config
from drkit.common.errors import ConfigurationError, UsageError, WrongKey
from drkit.common.state import write_durably
from drkit.common.values import Value
from drkit.sources.kinds import database_kinds
from drkit.vault.points.signing import existing_signer


class DelegatedKey(Value):
    """The new key's file, and the public key that verifiers must trust."""

    written: Path
    issuer: str


def delegate_key(config: Config, file: Path) -> DelegatedKey:
    """Create the key in a new file."""
    if file.exists():
        raise UsageError(f"cannot create {file}: the file exists", "name another file with --to")
    signer = existing_signer(config)
    if signer is None:
        raise WrongKey("cannot delegate: signing key not found", "the first drkit backup creates it")
    try:
        write_durably(file, signer.delegate(database_kinds()))
    except OSError as error:
        raise ConfigurationError(f"cannot write {file}: {error.strerror}", "name another file with --to") from error
    return DelegatedKey(written=file, issuer=signer.public)
