"""The first contact with a vault over SSH: trust its host key, and upload the keys that ``drkit init`` created."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from drkit.common import host_keys
from drkit.common.config.sections import VaultConfig
from drkit.common.errors import HostKeyError, NoRepository, VaultUnreachable
from drkit.setup.discover import AUTHORIZED_KEYS_FILE, SSH_KEY_FILE
from drkit.vault.site import open_site


def connect_vaults(file: Path, fingerprint: str, ask: Callable[[str], bool], *, upload: bool) -> None:
    """Return once every remote vault accepts its key. ``ask`` must answer no without a terminal.

    Raises:
        VaultUnreachable: the host key is not trusted, or the login fails.
    """
    config = open_site(file).config
    for name, vault in config.vaults.items():
        if not vault.is_remote or name in config.derived_vaults:
            continue
        if not host_keys.known_host_keys(vault.url, vault.ssh):
            _trust_host(vault, fingerprint, ask)
        try:
            _log_in(file, name)
        except VaultUnreachable as error:
            if "refused the login" not in error.message or vault.ssh.key != file.with_name(
                SSH_KEY_FILE.format(vault=name)
            ):
                raise
            if not (upload or ask(f"Log in to {urlsplit(vault.url).netloc}, and add drkit's append-only keys?")):
                error.hint = "add drkit's keys with your own login: drkit init --upload-keys"
                raise
            _upload_keys(vault, file.with_name(AUTHORIZED_KEYS_FILE))
            _log_in(file, name)


def _log_in(file: Path, name: str) -> None:
    with suppress(NoRepository):
        open_site(file).vaults[name].info()


def _trust_host(vault: VaultConfig, fingerprint: str, ask: Callable[[str], bool]) -> None:
    for key in sorted(host_keys.scan_host_keys(vault.url), key=lambda key: key.kind != "ssh-ed25519")[:1]:
        offer = f"{urlsplit(vault.url).hostname} has the host key {key.fingerprint}"
        if not (fingerprint or ask(f"{offer}. Is that the one that its provider shows?")):
            hint = f"if its provider shows the same: drkit init --accept-host-key {key.fingerprint} --upload-keys"
            raise HostKeyError(f"{offer}, which is unknown", hint)
        host_keys.accept_host_key(vault.url, vault.ssh, fingerprint or key.fingerprint)


def _upload_keys(vault: VaultConfig, keys: Path) -> None:
    """Append over SFTP, because a Storage Box has no shell. OpenSSH asks for the password on the user's terminal."""
    url = urlsplit(vault.url)
    options = ["StrictHostKeyChecking=yes", *host_keys.trust_options(vault.ssh.model_copy(update={"key": None}))]
    argv = ["ssh-copy-id", "-s", "-f", "-i", str(keys), "-p", str(url.port or host_keys.SSH_PORT)]
    argv += [word for option in options for word in ("-o", option)]
    argv.append("@".join(filter(None, (url.username, url.hostname))))
    # The script puts a socket below $HOME, whose path may be too long for one. OpenSSH itself ignores the variable.
    with TemporaryDirectory() as home:
        Path(home, ".ssh").mkdir()
        env = os.environ | {"HOME": home}
        result = subprocess.run(argv, env=env, stdout=subprocess.DEVNULL, check=False)
    if result.returncode:
        raise VaultUnreachable(
            f"cannot upload the keys to {url.netloc}", f"add the lines of {keys} to .ssh/authorized_keys there"
        )
