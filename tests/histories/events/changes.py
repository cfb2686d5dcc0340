"""What happens to one application: it writes, and its owner changes it."""

from __future__ import annotations

import shlex
import shutil

from tests.histories.applications import LAYOUTS, Application
from tests.histories.events.registry import Role, event
from tests.histories.judge.contents import CONTROL_FILE, LOST_CONTROL_FILE, SERVER_DIRECTORY
from tests.histories.judge.state import INNER_DISK, UNMOUNTED
from tests.histories.rig.api import Object
from tests.histories.rig.cluster import SERVER, WORKER
from tests.histories.rig.kubelet import IMAGE_PREFIX
from tests.histories.world import World
from tests.support.hollow.node_agent import STORAGE

_DATABASES = (*["none"] * 20, *["sqlite"] * 9, "postgres", "mariadb", "outside", "outside")
"""A server costs as much time as ten other applications, so it is rare."""

# The parent exits when the row is committed. The child keeps the file open, as an application does.
_OPEN_DATABASE = """import os, signal, sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute("create table notes as select ? as value", sys.argv[2:])
if os.fork() == 0:
    signal.pause()
os._exit(0)"""


@event(Role.FIXED, storage=[*LAYOUTS], database=_DATABASES, node=(SERVER, WORKER), busy=("no", "no", "no", "yes"))
def deploy(world: World, app: Application, *, storage: str, database: str, node: str, busy: str) -> bool:
    app.storage = storage
    app.database = "none" if database == "outside" else database
    app.node = node if node in world.cluster.nodes else SERVER
    app.is_busy = busy == "yes"

    if database == "mariadb":
        world.cluster.install_mariadb()

    if database == "outside":
        app.outside_url = world.create_outside_database(app.name)
        world.observer.outside_databases[app.name] = app.outside_url

    for mount in app.mounts:
        if mount.has_inner_disk:
            disk = f"{mount.source}/{INNER_DISK}"
            world.cluster.nodes[app.node].run(f"mkdir -p {disk}; mount -t tmpfs disk {disk}")
    if app.static_directory:
        (world.cluster.disks[app.node] / app.static_directory.removeprefix("/")).mkdir(parents=True)

    return recreate(world, app)


@event(Role.WRITE, weight=5)
def write(world: World, app: Application) -> bool:
    """Overwrite a page and add an upload in each directory, and add a row."""
    has_written = False

    for mount in app.mounts:
        page = world.new_value(app.name)
        upload = world.new_value(app.name)
        name = "page" if mount.target == "/data" else "index"

        script = f"echo {page} >{name}; mkdir -p uploads; echo {upload} >uploads/{upload}"

        if mount.has_inner_disk:
            script += f"; echo {world.new_value(app.name)} >{INNER_DISK}/{upload}"

        if not mount.read_only:
            has_written |= world.cluster.run_in_pod(app.name, mount.workload, f"cd {mount.target}; {script}")
        elif has_written:  # so its pod runs, and the directory exists
            world.cluster.nodes[app.node].run(f"cd {mount.source}; {script}")

    return _run_sql(world, app, f"insert into notes values ('{world.new_value(app.name)}')") or has_written


@event(Role.WRITE)
def fill_cache(world: World, app: Application) -> bool:
    value = world.new_value(app.name)
    return world.cluster.run_in_pod(app.name, "web", f"mkdir -p /data/cache; echo {value} >/data/cache/{value}")


@event(Role.CHANGE)
def misplace_database(world: World, app: Application) -> bool:
    """Have the application create an SQLite database outside its volumes, as after a change of its image's paths."""
    program = shlex.join(["python3", "-IS", "-c", _OPEN_DATABASE, f"/{UNMOUNTED}/app.db", world.new_value(app.name)])
    return world.cluster.run_in_pod(app.name, "web", f"mkdir /{UNMOUNTED}; {program} >/dev/null 2>&1")


@event(Role.CHANGE, weight=2, what=("page", "uploads", "rows"))
def erase(world: World, app: Application, *, what: str) -> bool:
    if what == "rows":
        return _run_sql(world, app, "delete from notes")
    return world.cluster.run_in_pod(app.name, "web", f"rm -r /data/{what}")


@event(Role.CHANGE, weight=8)
def break_server(world: World, app: Application) -> bool:
    """Damage the files of PostgreSQL, so that it does not start again."""
    script = f"cd /database/{SERVER_DIRECTORY}; mv {CONTROL_FILE} {LOST_CONTROL_FILE}"
    if app.database != "postgres" or not world.cluster.run_in_pod(app.name, "db", script):
        return False

    world.cluster.kubectl("delete", "pods", f"--namespace={app.name}", "--selector=app=db")
    return True


@event(Role.CHANGE, weight=2)
def damage_sqlite(world: World, app: Application) -> bool:
    """Overwrite the page with the rows. The file still opens."""
    checkpoint = app.sql_script("pragma wal_checkpoint(truncate)") if app.database == "sqlite" else "false"
    overwrite = "dd if=/dev/zero of=/data/app.db bs=4096 seek=1 count=1 conv=notrunc"

    return world.cluster.run_in_pod(app.name, "web", f"test -s /data/app.db; {checkpoint}; {overwrite}")


@event(Role.CHANGE)
def upgrade(world: World, app: Application) -> bool:
    deployment = world.cluster.api.get(_web(app))
    if deployment is None:
        return False

    template = deployment["spec"]["template"]
    template["spec"]["containers"][0]["image"] = f"{IMAGE_PREFIX}idle:{world.new_value(app.name)}"
    return _patch(world, _web(app), {"spec": {"template": template}})


@event(Role.CHANGE)
def change_setting(world: World, app: Application) -> bool:
    path = f"/api/v1/namespaces/{app.name}/configmaps/settings"
    return _patch(world, path, {"data": {"value": world.new_value(app.name)}})


@event(Role.CHANGE, key=("note", "exclude", "exclude", "skip"))
def annotate(world: World, app: Application, *, key: str) -> bool:
    annotations = {
        "note": {"note": world.new_value(app.name)},
        "exclude": {"drkit.dev/exclude": "cache"},
        "skip": {"drkit.dev/backup": "skip"},
    }
    return _patch(world, f"/api/v1/namespaces/{app.name}", {"metadata": {"annotations": annotations[key]}})


@event(Role.CHANGE, workload=("web", "web", "db"))
def scale(world: World, app: Application, *, workload: str) -> bool:
    """Scale a workload to zero, or back to one."""
    path = _web(app) if workload == "web" else f"/apis/apps/v1/namespaces/{app.name}/statefulsets/db"
    found = world.cluster.api.get(path)

    return found is not None and _patch(world, path, {"spec": {"replicas": 0 if found["spec"]["replicas"] else 1}})


@event(Role.CHANGE, weight=8)
def move(world: World, app: Application) -> bool:
    """Drain a pod that is not pinned to the other node."""
    cluster = world.cluster
    if app.is_pinned or len(cluster.nodes) == 1:
        return False

    pods = cluster.list(f"/api/v1/namespaces/{app.name}/pods?labelSelector=app=web")
    unpinned = [pod["spec"] for pod in pods if "nodeSelector" not in pod["spec"]]
    nodes = [spec["nodeName"] for spec in unpinned if "nodeName" in spec]

    for node in nodes:
        cluster.kubectl("cordon", node)
        cluster.kubectl("delete", "pods", f"--namespace={app.name}", "--selector=app=web")
        cluster.kubectl("rollout", "status", f"--namespace={app.name}", "--timeout=60s", "deployment/web")
        cluster.kubectl("uncordon", node)

    return bool(nodes)


@event(Role.CHANGE, weight=4, what=("namespace", "namespace", "workloads", "claims"))
def delete(world: World, app: Application, *, what: str) -> bool:
    """Delete the namespace, its workloads, or its workloads with their claims and Services."""
    api = world.cluster.api
    namespace = f"/api/v1/namespaces/{app.name}"
    if api.get(namespace) is None:
        return False

    paths = [namespace]
    if what != "namespace":
        kinds = ("deployments", "statefulsets", *(("persistentvolumeclaims", "services") if what == "claims" else ()))
        paths = [f"{path}/{item['metadata']['name']}" for path, item in app.objects("") if path.endswith(kinds)]

    for path in paths:
        api.delete(path)
    return True


@event(Role.CHANGE, weight=1.5)
def delete_claim(world: World, app: Application) -> bool:
    """Delete only the claim. It stays for as long as a pod holds it."""
    path = f"/api/v1/namespaces/{app.name}/persistentvolumeclaims/data"
    if world.cluster.api.get(path) is None:
        return False

    world.cluster.api.delete(path)
    return True


@event(Role.CHANGE)
def remove_directory(world: World, app: Application) -> bool:
    """Remove the directory of a claim on its node, while the workloads are stopped. The claim stays bound."""
    pattern = f"{STORAGE}/*_{app.name}_data".removeprefix("/")
    directories = [path for disk in world.cluster.disks.values() for path in disk.glob(pattern)]
    if not directories or not delete(world, app, what="workloads"):
        return False

    world.cluster.settle()
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)  # the provisioner may be removing an earlier one
    return True


@event(Role.CHANGE)
def reinstall(world: World, app: Application) -> bool:
    """Delete the workloads and their claims, and create them again. The claims get new volumes."""
    if not delete(world, app, what="claims"):
        return False

    world.cluster.settle()
    return recreate(world, app)


@event(Role.CHANGE, weight=2)
def recreate(world: World, app: Application) -> bool:
    """Create the objects that are missing, as ``kubectl apply`` or Flux does."""
    api = world.cluster.api
    created = [api.create(path, item) for path, item in app.objects(world.new_value(app.name))]

    # A released volume accepts no new claim until the owner removes the old one from it.
    path = f"/api/v1/persistentvolumes/{app.name}"
    volume = api.get(path)
    if volume and volume["status"].get("phase") == "Released":
        api.patch(path, {"spec": {"claimRef": {"uid": None, "resourceVersion": None}}})

    return any(created)


def _run_sql(world: World, app: Application, statement: str) -> bool:
    return app.database != "none" and world.cluster.run_in_pod(app.name, "web", app.sql_script(statement))


def _web(app: Application) -> str:
    return f"/apis/apps/v1/namespaces/{app.name}/deployments/web"


def _patch(world: World, path: str, change: Object) -> bool:
    if world.cluster.api.get(path) is None:
        return False

    world.cluster.api.patch(path, change)
    return True
