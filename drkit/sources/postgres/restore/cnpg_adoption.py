"""The step that starts a CloudNativePG cluster on the volumes of its old primary, instead of loading its dumps.

When the operator first sees a Cluster, it adopts the claims that have the cluster's label and no owner, and runs no
bootstrap (``reconcileRestoredCluster`` in its ``internal/controller/cluster_restore.go``). So the step creates the
backed-up volumes and claims, and then the Cluster.

The volumes of the replicas are left alone. After a failover that no backup has seen, one of them was the primary, and
the operator would rewind it to the history of the recorded one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists
from drkit.cluster.kube.resources import CLAIMS, VOLUMES
from drkit.cluster.kube.restorable import desired_state
from drkit.cluster.sql.session import SqlSession
from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref, Value
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.cnpg_objects import CreatedCluster
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.cnpg_step import RecreateCluster
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.target_database import PrimaryDestination, current_server, maintenance_session
from drkit.steps.base import StepCall
from drkit.target.admin_api import admin_api

_READ_STATE = """select system_identifier::text, pg_catalog.txid_snapshot_xmax(pg_catalog.txid_current_snapshot())
    from pg_catalog.pg_control_system()"""
_USE_DUMPS_HINT = "restore again with --volumes backup, which loads the dumps into new volumes"


class DumpedState(Value):
    """What a PostgreSQL server must have, to be at least as new as the dump of one database."""

    system: str
    """The system identifier; empty if the backup could not read it."""
    xmin: int
    """All transactions before this one had ended."""

    @classmethod
    def of(cls, dump: DumpDetails) -> DumpedState:
        system = dump.server_identity if dump.server_identity.isdigit() else ""
        return cls(system=system, xmin=dump.snapshot.xmin)


class AdoptVolumes(RecreateCluster):
    """Creates a Cluster on its old volumes, and checks that they are not behind its dumps."""

    title = "start the CloudNativePG cluster on its old volume; check that it is not older than the dumps"

    volumes: dict[str, str]
    """The name of each claim's PersistentVolume, by the claim's name."""
    dumps: dict[str, DumpedState]
    """By the name of the database."""

    @property
    def can_be_given_up(self) -> bool:
        return False

    def run(self, call: StepCall) -> CreatedCluster:
        api = admin_api(call)
        for claim, volume in self.volumes.items():
            _create_from_backup(api, call, VOLUMES, Ref("", volume))
            _create_from_backup(api, call, CLAIMS, Ref(self.cluster.namespace, claim))

        created = super().run(call)

        primary = PrimaryDestination(api, self.cluster, "postgres", application_name(call.context.restore_id))
        with maintenance_session(current_server(primary)) as session:
            problems = list(compare_with_dumps(session, self.dumps))
            existing = {name for (name,) in session.execute("select datname::text from pg_catalog.pg_database")}
        if problems:
            raise RestoreFailed(f"the old volume of {self.cluster} {'; '.join(problems)}", _USE_DUMPS_HINT)

        for name in sorted(self.dumps.keys() - existing):
            command = f"drkit restore --to {call.context.plan.target} --only database/{self.cluster}/{name}"
            call.warn(f"the database {name} of {self.cluster} was dropped after its last dump; to load that: {command}")

        return created


def compare_with_dumps(session: SqlSession, dumps: Mapping[str, DumpedState]) -> Iterator[str]:
    """Yield what shows that a server does not continue the history that the dumps were taken from."""
    ((system, next_transaction),) = session.execute(_READ_STATE)

    for name, dump in sorted(dumps.items()):
        if dump.system not in {"", system}:
            yield f"has another PostgreSQL server than the dump of {name}"
        elif int(next_transaction) < dump.xmin:
            yield f"is older than the dump of {name}"


def _create_from_backup(api: KubeApi, call: StepCall, kind: Resource, name: Ref) -> None:
    """Create an object that a restore otherwise leaves to the operator, without its owner, unless it exists."""
    path = kind.object_path(*name)
    if get_if_exists(api, path) is None:
        api.apply(path, desired_state(kind, _find_in_backup(call, kind, name)), dry_run=False)


def _find_in_backup(call: StepCall, kind: Resource, name: Ref) -> Object:
    objects = call.context.shared(BackedUpObjects).load()
    for entry in (*objects.skipped, *objects.entries):
        is_of_kind = (entry.kind.group, entry.kind.plural) == (kind.group, kind.plural)
        if is_of_kind and Ref(entry.namespace, entry.name) == name:
            return objects.load_raw(entry)

    raise RestoreFailed(f"the manifests have no {kind.kind} {name.name}", _USE_DUMPS_HINT)
