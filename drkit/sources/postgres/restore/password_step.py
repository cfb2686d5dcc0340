"""The step that gives roles their earlier passwords, in an undo of a database together with its Secrets.

A role gets the password of the backup only if a restored Secret has that password. Any other role keeps its current
one, which its clients still have. PostgreSQL stores a *verifier* in place of a password, and drkit tests each text of
the Secrets against it.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from drkit.cluster.sql.session import quote_identifier, quote_literal, try_statement
from drkit.common.values import Ref
from drkit.sources.objects.restore.secret_passwords import PasswordStep, restored_secrets_by_password, scram_stored_key
from drkit.sources.postgres import roles, system_catalog
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.restore.database_steps import LoadDatabase, planned_loads, replaces_live_database
from drkit.sources.postgres.restore.target_database import current_server, maintenance_session, wait_for_replicas
from drkit.sources.postgres.stored_dump import read_globals
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PlannedChange

_SCRAM = re.compile(r"SCRAM-SHA-256\$(?P<iterations>\d{1,6}):(?P<salt>[\w+/=]+)\$(?P<stored_key>[\w+/=]+):[\w+/=]+")
"""Any role can choose its own number of iterations, so a verifier with a million or more is not tested."""
_VERIFIERS = "select rolname, coalesce(rolpassword, '') from pg_catalog.pg_authid"


@dataclass(frozen=True, kw_only=True)
class _Login:
    """A role of the backup whose password a restored Secret has."""

    role: str
    secret: Ref
    password: str = field(repr=False)
    verifier: str = field(repr=False)

    @property
    def statement(self) -> str:
        return f"alter role {quote_identifier(self.role)} password {quote_literal(self.verifier)}"


class RestoreRolePasswords(PasswordStep):
    """Its source has the roles of one PostgreSQL server. That source is saved first, so the revert has them too."""

    action = "passwords"
    is_essential = False
    title = "give the roles the passwords that the restored Secrets have"

    cluster: Ref | None = None
    databases: tuple[str, ...]
    """The sources of the server's databases that the undo restores."""

    @property
    def subject(self) -> str:
        return self.source

    def known_passwords(self, context: RestoreContext) -> set[str]:
        return {login.password for login in context.shared(_find_logins)[self.source]}

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        databases = [database for load in self._loads(context) if (database := load.find_live(context))]
        if not databases:
            return

        for login in self._outdated_logins(context, current_server(databases[0].destination)):
            # A backup has roles only together with a database.
            can_be_saved = any(map(replaces_live_database, databases))
            yield PlannedChange(
                f"give role {login.role} its earlier password, which Secret {login.secret} has",
                overwrites=self.source if can_be_saved else "",
            )

    def run(self, call: StepCall) -> None:
        loads = self._loads(call.context)
        if not loads:
            return

        load = loads[0]
        server = current_server(load.destination(call, load.database))

        logins = self._outdated_logins(call.context, server)
        if not logins:
            return

        # One session does it all: its own password may be among them.
        with maintenance_session(server) as session:
            refused = [login for login in logins if try_statement(session, login.statement)]
            wait_for_replicas(session)

        for login in logins:
            if login in refused:
                call.partial(
                    f"the password of role {login.role}",
                    reason="PostgreSQL refused the change, so the application cannot log in",
                    retry=f"as a superuser, give the role the password in Secret {login.secret}",
                )
            else:
                call.warn(
                    f"role {login.role} has its earlier password again; a client that does not take it from a restored"
                    f" Secret needs the one in Secret {login.secret}"
                )

    def _loads(self, context: RestoreContext) -> list[LoadDatabase]:
        remaining = set(self.databases) - context.given_up - set(context.request.give_up)
        return [load for load in planned_loads(context.plan, self.cluster) if load.source in remaining]

    def _outdated_logins(self, context: RestoreContext, server: DatabaseServer) -> list[_Login]:
        """Return the logins whose role exists, and does not accept the password now."""
        logins = context.shared(_find_logins)[self.source]
        if not logins:
            return []

        with maintenance_session(server) as session:
            if not system_catalog.may_read_passwords(session):
                return logins
            live = {str(role): str(verifier) for role, verifier in session.execute(_VERIFIERS)}

        existing = [login for login in logins if login.role in live]
        return [login for login in existing if not is_password_of(login.password, login.role, live[login.role])]


def _find_logins(context: RestoreContext) -> Mapping[str, list[_Login]]:
    """Return the logins of each source with roles. A test takes some milliseconds, so the result is shared."""
    secrets_by_password = restored_secrets_by_password(context)

    logins = {}
    for step in context.plan.steps_of(RestoreRolePasswords):
        source = context.sources[step.source]
        script = read_globals(context.vaults[source.vault], source) if secrets_by_password else ""

        logins[step.source] = [
            _Login(role=role, secret=secret, password=password, verifier=verifier)
            for role, verifier in roles.password_verifiers(script).items()
            for password, secret in secrets_by_password.items()
            if is_password_of(password, role, verifier)
        ]

    return logins


def is_password_of(password: str, role: str, verifier: str) -> bool:
    """Return whether a value of ``pg_authid.rolpassword`` accepts a password (RFC 5802, or PostgreSQL's MD5 form)."""
    scram = _SCRAM.fullmatch(verifier)
    if scram is None:
        return verifier == "md5" + hashlib.md5((password + role).encode(), usedforsecurity=False).hexdigest()

    salt = base64.b64decode(scram["salt"])
    return scram_stored_key(password, salt, int(scram["iterations"])) == base64.b64decode(scram["stored_key"])
