"""Each preset backs up a real server, and restores the dump into a new one."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.sources.commands.dump_readers import read_dump
from drkit.sources.commands.presets import find_preset
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.packages import ensure_conda_environment
from drkit_lab.ports import free_port
from tests.support.draws import draw
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, mongo_server, server, sql_server, use_programs
from tests.support.restore.step_runner import MANIFESTS
from tests.support.vault.verify_source import ContentReport

pytestmark = pytest.mark.hours


REVERTED = "the previous data is in place"
SHOP = r"""
CREATE DATABASE `my shop` CHARACTER SET utf8mb4; USE `my shop`;
CREATE TABLE orders (id INT PRIMARY KEY, note LONGTEXT, data BLOB, twice INT AS (id * 2));
INSERT INTO orders (id, note, data)
  VALUES (1, '🙂 ''),(; \\', 0x00ff27), (2, REPEAT('(\\''', 600000), ''), (3, 'a\n;', NULL);
CREATE TABLE `log (1)` (id INT);
CREATE TRIGGER logged AFTER INSERT ON orders FOR EACH ROW INSERT INTO `log (1)` VALUES (NEW.id);
CREATE PROCEDURE total() SELECT COUNT(*) FROM orders;
CREATE ROLE reader; GRANT SELECT, EXECUTE ON `my shop`.* TO reader;
CREATE USER app@localhost IDENTIFIED BY 'app'; GRANT reader TO app@localhost; GRANT SELECT ON orders TO app@localhost;
CREATE DEFINER = app@localhost VIEW recent AS SELECT id, MD5(note), HEX(data), twice FROM orders;
"""


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        yield running


def assert_truncation_is_detected(pod: CommandPod, preset: str) -> None:
    with pod.vault.open("archive") as reader:
        dump = b"".join(iter(lambda: reader.read(1 << 20), b""))
    with pytest.raises(VerificationFailed):
        read_dump(find_preset(preset).read, io.BytesIO(dump[: len(dump) // 2]))


def fail_verification(pod: CommandPod, entry: SourceEntry) -> None:
    counts = {**entry.details["counts"], "shop.lost": 1}
    (reason,) = pod.restore(entry.replace(details={**entry.details, "counts": counts}))
    assert "shop.lost has none of 1" in reason
    assert reason.endswith(REVERTED), reason


@pytest.mark.parametrize("preset", draw(["mariadb", "mysql"], 1))
def test_sql(pod: CommandPod, tmp_path: Path, preset: str) -> None:
    root = (preset, "-uroot", f"-p{PASSWORD}", "--default-character-set=utf8mb4", "-N")
    read = (preset, "-uapp", "-papp", "my shop", "-e", "SET ROLE reader; SELECT * FROM recent; CALL total()")

    with sql_server(pod, preset, tmp_path / "old"):
        pod.run(*root, stdin=SHOP)
        before = pod.run(*read)
        with pytest.raises(SourceFailed, match="Access denied"):
            pod.back_up(preset=preset)

        (tmp_path / "password").write_text(PASSWORD + "\n")
        pod.env[f"{preset.upper()}_ROOT_PASSWORD_FILE"] = str(tmp_path / "password")
        entry = pod.back_up(preset=preset)

    assert entry.details["counts"] == {"my shop.orders": 3, "my shop.log (1)": 0}
    assert (entry.details["datasets"], entry.details["lists_all_datasets"]) == (["my shop"], True)
    assert pod.verify(entry) == ContentReport()
    assert_truncation_is_detected(pod, "mysql")

    with sql_server(pod, preset, tmp_path / "new"):
        for _ in range(2):
            assert not pod.restore(entry, MANIFESTS)
            assert pod.run(*read) == before
            assert pod.run(*root, "my shop", stdin="INSERT INTO orders (id) VALUES (4); SELECT * FROM `log (1)`") == "4"


@pytest.mark.parametrize("preset", ["mariadb", pytest.param("mysql", marks=pytest.mark.release)])
def test_sql_server_keeps_its_data_if_the_load_fails(pod: CommandPod, tmp_path: Path, preset: str) -> None:
    def sql(script: str) -> str:
        return pod.run(preset, "-uroot", f"-p{PASSWORD}", "--default-character-set=utf8mb4", "-N", stdin=script)

    require_keys = "SET GLOBAL " + ("sql_require_primary_key" if preset == "mysql" else "innodb_force_primary_key")
    state = """SHOW DATABASES; USE `my shop`; SELECT * FROM recent; CALL total(); SELECT twice(2), @@max_allowed_packet,
        @@log_bin_trust_function_creators; SELECT trigger_name FROM information_schema.triggers ORDER BY 1;
        SELECT MD5(body) FROM files; SELECT * FROM other.exact WHERE n = 1234567;
        /*M! SELECT id FROM versions FOR SYSTEM_TIME ALL */"""
    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD
    with sql_server(pod, preset, tmp_path / "data"):
        sql(f"{SHOP} CREATE DATABASE `dropped``since`")
        entry = pod.back_up(preset=preset)
        sql("""DROP DATABASE `dropped``since`; USE `my shop`; DELETE FROM orders WHERE id = 2;
            CREATE TABLE files (id INT PRIMARY KEY, body LONGBLOB); INSERT INTO files VALUES (1, REPEAT('x', 900000));
            CREATE DATABASE other; CREATE TABLE other.exact (n FLOAT); INSERT INTO other.exact VALUES (1234567);
            CREATE TABLE old (id INT); CREATE VIEW broken AS SELECT id FROM old; DROP TABLE old;
            /*M! CREATE TABLE versions (id INT PRIMARY KEY) WITH SYSTEM VERSIONING */;
            /*M! INSERT INTO versions VALUES (1) */; /*M! UPDATE versions SET id = 2 */;
            SET GLOBAL log_bin_trust_function_creators = 1; CREATE FUNCTION twice(n INT) RETURNS INT RETURN n * 2;
            SET GLOBAL log_bin_trust_function_creators = 0, GLOBAL max_allowed_packet = 1048576""")
        before = sql(state)
        fail_verification(pod, entry)
        assert sql(state) == before

        sql(f"{require_keys} = ON")  # now the server would refuse one of its own tables
        fail_verification(pod, entry)
        assert sql(state) == before
        assert not pod.restore(entry)
        assert sql("CALL `my shop`.total()") == "3"
    assert not list(tmp_path.rglob("drkit-saved*"))


@pytest.mark.parametrize(("preset", "version"), draw([("redis", "7.4"), ("valkey", "9.0")], 1))
def test_key_value_store(pod: CommandPod, tmp_path: Path, preset: str, version: str) -> None:
    use_programs(pod, ensure_conda_environment(f"{preset}-{version}", [f"{preset}-server {version}.*"]))
    port = str(free_port())
    pod.env |= {f"{preset.upper()}_PASSWORD": PASSWORD, "REDIS_PORT_NUMBER": port}
    cli = (f"{preset}-cli", "-p", port, "-a", PASSWORD)
    start = ["Ready to accept", f"{preset}-server", "--bind", "127.0.0.1", "--port", port, "--dir", str(tmp_path)]
    start += ["--requirepass", PASSWORD, "--repl-diskless-sync-delay", "0"]

    with server(pod, *start):
        pod.run(*cli, stdin="set a 1\nset session x ex 86400\nselect 3\nrpush queue x y\n")
        entry = pod.back_up(preset=preset)
    assert entry.details["counts"] == {"db0": 1, "db3": 1}
    assert pod.verify(entry) == ContentReport()

    start += ["--appendonly", "yes", *(["--masterauth", PASSWORD] if preset == "redis" else [])]
    with server(pod, *start):
        pod.run(*cli, "set", "stale", "1")
        fail_verification(pod, entry)
        assert pod.run(*cli, "keys", "*") == "stale"
        assert not pod.restore(entry, MANIFESTS)
        assert pod.run(*cli, "set", "writable", "1") == "OK"

    with server(pod, *start):
        assert pod.run(*cli, stdin="get a\nexists stale\nselect 3\nlrange queue 0 -1\n").split() == [
            "1",
            "0",
            "OK",
            "x",
            "y",
        ]
        assert int(pod.run(*cli, "ttl", "session")) > 0
    assert not pod.warnings


@pytest.mark.release
@pytest.mark.parametrize("replica_set", draw([False, True], 1))
def test_mongodb(pod: CommandPod, tmp_path: Path, replica_set: bool) -> None:
    with mongo_server(pod, tmp_path / "old", replica_set=replica_set) as login:
        pod.run("mongofiles", *login[:-1], "put", __file__)  # creates indexes
        pod.run("mongoimport", *login, stdin="\n".join(json.dumps({"_id": n, "note": "🙂"}) for n in range(500)))
        before = pod.run("mongoexport", *login, "--sort={_id:1}")
        entry = pod.back_up(preset="mongodb")

    assert entry.details["counts"] == {"shop.orders": 500, "shop.fs.files": 1, "shop.fs.chunks": 1}
    assert entry.details["datasets"] == ["shop.fs.chunks", "shop.fs.files", "shop.orders"]
    assert entry.details["oplog"] == replica_set
    assert pod.verify(entry) == ContentReport()
    assert_truncation_is_detected(pod, "mongodb")

    with mongo_server(pod, tmp_path / "new", replica_set=replica_set) as login:
        for _ in range(2):
            assert not pod.restore(entry, MANIFESTS)
            assert pod.run("mongoexport", *login, "--sort={_id:1}") == before

        pod.run("mongoimport", *login, "--drop", stdin='{"_id":"newer"}')
        fail_verification(pod, entry)
        assert pod.run("mongoexport", *login) == '{"_id":"newer"}'
        pod.run("mongodump", *login[:-1], f"--out={tmp_path}/out")
        assert "filename_1_uploadDate_1" in (tmp_path / "out/shop/fs.files.metadata.json").read_text()
    assert not pod.warnings
