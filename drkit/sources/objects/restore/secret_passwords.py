"""The passwords in the Secrets that an undo restores.

A database server stores the other half of such a password. A ``PasswordStep`` makes the two agree. For a changed
password that no such step knows, the undo warns: it cannot see every server that might have it.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from abc import abstractmethod
from collections.abc import Collection, Iterator
from urllib.parse import unquote

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import SECRETS
from drkit.cluster.kube.restorable import is_account_token
from drkit.common.values import Ref
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, object_selectors
from drkit.steps.base import RestoreContext, Step

_PASSWORD_KEY = re.compile(r"pass|pwd", re.IGNORECASE)
_IN_URL = re.compile(r"://[^:/@\s]*:([^@\s]+)@")
_IN_SETTING = re.compile(r"""(?:pass|pwd)\w{0,20}["']?[ \t]*[:=][ \t]*["']?([^\s"';&]+)""", re.IGNORECASE)
"""Matches ``password=x``, ``DB_PASS: "x"`` and ``"password": "x"``."""
_LAST_FIELD = re.compile(r":([^:\n]+)$", re.MULTILINE)
_MAX_PASSWORD_LENGTH = 256


class PasswordStep(Step):
    """A step that gives the accounts of a database server the passwords in the restored Secrets."""

    stakes = (LIVE_DATA,)

    @abstractmethod
    def known_passwords(self, context: RestoreContext) -> Collection[str]:
        """Return the passwords in the restored Secrets that this step's accounts have afterwards. Change nothing."""


def restored_secrets(context: RestoreContext) -> dict[Ref, Object]:
    """Return the Secrets that the request selects, as the backup has them."""
    if not object_selectors(context.request):
        return {}

    secrets = context.shared(BackedUpObjects).of_kinds(SECRETS)
    return {Ref(*fields.namespaced_name(secret)): secret for secret in secrets}


def restored_secrets_by_password(context: RestoreContext) -> dict[str, Ref]:
    """Return each text of the restored Secrets that could be a password, with a Secret that has it."""
    secrets = restored_secrets(context)
    return {password: name for name, secret in secrets.items() for password in possible_passwords(secret)}


def secret_values(secret: Object) -> dict[str, str]:
    """Return the decoded values of a Secret by key. Bytes that are not UTF-8 are replaced."""
    encoded = fields.strings(secret, "data")
    return {key: base64.b64decode(value).decode(errors="replace") for key, value in encoded.items()}


def possible_passwords(secret: Object) -> set[str]:
    """Return each text in a Secret that could be a password: a short value, or a part of a URL or of settings."""
    passwords = set()
    for key, value in secret_values(secret).items():
        passwords.update(_evident_passwords(key, value))
        passwords.update((value, value.strip()))

    return {password for password in passwords if 0 < len(password) <= _MAX_PASSWORD_LENGTH}


def scram_stored_key(password: str, salt: bytes, iterations: int) -> bytes:
    """Return what a server stores to check a password with SCRAM-SHA-256 (RFC 5802)."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iterations)
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    return hashlib.sha256(client_key).digest()


def describe_lone_passwords(context: RestoreContext, desired: Object, live: Object) -> Iterator[str]:
    """Yield a warning if a Secret gets an earlier password back, and no step of the undo gives it to a database."""
    if desired.get("kind") != SECRETS.kind or is_account_token(desired):
        return

    current = possible_passwords(live)
    earlier = {key: _evident_passwords(key, value) - current for key, value in secret_values(desired).items()}
    if not any(earlier.values()):
        return

    steps = [step for step in context.plan.steps if isinstance(step, PasswordStep)]
    known = {password.strip() for step in steps for password in step.known_passwords(context)}
    if keys := sorted(key for key, passwords in earlier.items() if passwords - known):
        yield (
            f"Secret {fields.qualified_name(desired)} gets an earlier password in {', '.join(keys)}, and drkit sets it"
            " in no database; if a server has the current one, the application cannot log in: undo the Secret and its"
            " database in one command, or set the password in that server"
        )


def _evident_passwords(key: str, value: str) -> set[str]:
    passwords = {unquote(password) for password in _IN_URL.findall(value)}
    passwords.update(_IN_SETTING.findall(value))

    is_pgpass_file = key.endswith("pgpass")  # HOST:PORT:DATABASE:USER:PASSWORD
    if is_pgpass_file:
        passwords.update(_LAST_FIELD.findall(value))
    elif _PASSWORD_KEY.search(key) and not passwords:
        passwords.add(value.strip())

    return passwords - {""}
