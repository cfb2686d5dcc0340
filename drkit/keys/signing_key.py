"""Gives drkit another signing key, such that at every moment whatever was or is being signed is believed.

The old public key goes into ``trusted_keys`` first; then the new one becomes the pinned one; then the new key takes the
place of the old, from beside it. What was cut short is gone on with by the next call, with the same new key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from drkit import state
from drkit.config import load
from drkit.config.edit import with_trusted_key
from drkit.config.model import Secret
from drkit.errors import ConfigurationError, WrongKey
from drkit.keys.passphrase import NEXT
from drkit.points import signing

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter


class Rotated(NamedTuple):
    """The public keys before and after a rotation."""

    old: str
    new: str


def rotate(file: Path, reporter: Reporter) -> Rotated:
    """Replace the signing key and add the old public key to ``trusted_keys`` in ``drkit.yaml``.

    Raises:
        ConfigurationError: the key is not in a file, or a file cannot be written.
        WrongKey: there is no key yet.
    """
    config = load.load(file)
    if config.signing_key.file is None:
        raise ConfigurationError(
            "signing_key comes from an environment variable or a command, which drkit cannot change",
            "replace the key by hand and add the old public key to trusted_keys",
        )
    key = config.signing_key.file.resolve()
    if not key.exists():
        raise WrongKey(f"cannot rotate the signing key: {key} not found", "the first backup creates it")
    pending = key.with_name(key.name + NEXT)
    old = _public(config, key)
    try:
        if pending.exists():
            reporter.note(f"resuming the interrupted rotation with {pending}")
        else:
            reporter.note(f"writing the new key into {pending}")
            state.write_durably(pending, signing.generated(), like=key)
        new = _public(config, pending)
        _trust(file, config, (signing.verifier(config).keys | {old}) - {new}, reporter)
        public_path = signing.public_file(config.signing_key.file)
        reporter.note(f"writing the new public key into {public_path}")
        state.write_durably(public_path, f"{new}\n", like=public_path if public_path.exists() else key)
        reporter.note(f"replacing {key} with {pending}")
        pending.replace(key)
        state.sync_directory(key.parent)
    except OSError as error:
        raise ConfigurationError(
            f"signing_key: {error.filename} cannot be written: {error.strerror}", "fix that and run the command again"
        ) from error
    return Rotated(old, new)


def _public(config: Config, key: Path) -> str:
    signer = signing.existing_signer(config.model_copy(update={"signing_key": Secret(file=key)}))
    assert signer is not None  # noqa: S101 - the file exists
    return signer.public


def _trust(file: Path, config: Config, keys: frozenset[str], reporter: Reporter) -> None:
    """Add the keys to ``drkit.yaml``, checking that the edit changes no other setting."""
    new = sorted(keys - set(config.trusted_keys))
    if not new:
        return
    reporter.note(f"{file}: adding the old public key to trusted_keys")
    path = file.resolve()
    directory = path.parent
    text = load.read_text(path)
    for key in new:
        text = with_trusted_key(text, key)
    updated = load.parse(file, text, lambda relative: directory / relative.expanduser())
    expected = set(config.trusted_keys) | keys
    if updated != config.model_copy(update={"trusted_keys": updated.trusted_keys}) or set(updated.trusted_keys) != expected:
        raise ConfigurationError(f"{file}: cannot edit trusted_keys safely", f"add by hand: {', '.join(new)}")
    state.write_durably(path, text, like=path)
