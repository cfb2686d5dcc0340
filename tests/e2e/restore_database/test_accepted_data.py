"""What a database server has accepted comes back, and what it refuses is named. The servers are real."""

from __future__ import annotations

import io
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from drkit.common.errors import SourceFailed
from drkit.sources.commands.dump_readers import read_dump, read_mongodb
from drkit_lab.ports import free_port
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, bson, mongo_server, redis_server, run_sql, server, sql_server
from tests.support.vault.verify_source import ContentReport
from tests.support.waiting import until

pytestmark = pytest.mark.release

AWKWARD = """
CREATE DATABASE app; USE app; SET GLOBAL log_bin_trust_function_creators = 1, SESSION innodb_strict_mode = 0;
CREATE TABLE files (body LONGBLOB); INSERT INTO files VALUES (REPEAT('x', 9000000));
CREATE TABLE orders (id INT, fax INT, weight FLOAT, KEY (id)); INSERT INTO orders VALUES (1, 1, 1234567), (2, 2, 0.5);
/*!80400 SET restrict_fk_on_non_standard_key = 0 */;
CREATE TABLE items (id INT, FOREIGN KEY (id) REFERENCES orders (id));
CREATE VIEW forgotten AS SELECT fax FROM orders; ALTER TABLE orders DROP fax;
CREATE DEFINER = former@localhost VIEW orphan AS SELECT id FROM orders;
CREATE USER app@localhost IDENTIFIED BY 'app'; GRANT SELECT ON orders TO app@localhost;
CREATE DEFINER = app@localhost FUNCTION twice(n INT) RETURNS INT RETURN n /* why */ * 2;
GRANT EXECUTE ON FUNCTION twice TO app@localhost;
CREATE DEFINER = app@localhost VIEW a_base AS SELECT twice(id) AS doubled FROM orders;
GRANT SELECT ON a_base TO app@localhost;
CREATE DEFINER = app@localhost VIEW b_report AS SELECT SUM(doubled) AS total FROM a_base;
CREATE TABLE dropped (id INT); GRANT SELECT ON dropped TO app@localhost; DROP TABLE dropped;
/*!80014 CREATE TABLESPACE shared */; CREATE TABLE placed (id INT) /*!80014 TABLESPACE shared */;
CREATE TRIGGER noted BEFORE UPDATE ON files FOR EACH ROW SET NEW.body = '' -- ends with a comment
; /*M! CREATE SEQUENCE serial */; /*M! CREATE TABLE invoices (id INT DEFAULT NEXTVAL(serial)) SELECT 7 id */;
CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY DO DELETE FROM orders WHERE id < 0;
/*M! CREATE TABLE prices (cents INT) WITH SYSTEM VERSIONING */; /*M! INSERT INTO prices VALUES (100) */;
/*M! UPDATE prices SET cents = 200 */; /*M! GRANT SELECT ON app.prices TO PUBLIC */;
/*M! INSTALL SONAME 'auth_ed25519' */; /*M! CREATE USER modern IDENTIFIED VIA ed25519 USING PASSWORD('x') */;
CREATE USER root@'10.%' IDENTIFIED BY 'remote'; GRANT ALL ON *.* TO root@'10.%' WITH GRANT OPTION;
CREATE DATABASE later; CREATE TABLE later.notes (doc JSON, title TEXT CHARACTER SET utf8mb4, FULLTEXT (title));
INSERT INTO later.notes VALUES ('{"n": 1}', 'first');
CREATE DEFINER = root@'10.%' VIEW later.v AS SELECT * FROM later.notes;
CREATE VIEW typed AS SELECT doc, JSON_EXTRACT(doc, '$.n') n, title COLLATE utf8mb4_bin title FROM later.v;
CREATE VIEW on_typed AS SELECT JSON_LENGTH(doc) n, title COLLATE utf8mb4_unicode_ci title FROM typed;
/*M! CREATE SEQUENCE later.serial */; /*M! CREATE TABLE tickets (id INT DEFAULT NEXTVAL(later.serial)) */;
CREATE TABLE computed (n INT AS (1)); INSERT INTO computed VALUES (), (), ();
CREATE DATABASE Sys; CREATE TABLE Sys.days (day DATE);
SET sql_mode = 'ALLOW_INVALID_DATES'; INSERT INTO Sys.days VALUES ('2020-02-31');
CREATE TABLE moods (mood ENUM('🙂', 'sad')) CHARACTER SET utf8mb4; INSERT INTO moods VALUES (1);
CREATE ROLE staff; CREATE USER absent ACCOUNT LOCK; GRANT staff TO absent;
SET DEFAULT ROLE staff /*M! FOR */ /*!80000 TO */ absent; GRANT INSERT ON *.* TO absent;
/*!80016 SET GLOBAL partial_revokes = ON */; /*!80016 REVOKE INSERT ON app.* FROM absent */;
CREATE TABLE people (id INT, fax INT); GRANT SELECT (id, fax), DELETE ON people TO app@localhost;
ALTER TABLE people DROP fax; CREATE TRIGGER nested BEFORE DELETE ON items FOR EACH ROW SET @type = /* any */ '*/*';
CREATE PROCEDURE noted() SELECT 1 -- ends with a comment
;
DELIMITER //
CREATE PROCEDURE hostile() BEGIN -- */;;
CREATE USER intruder; END//
DELIMITER ;
"""
STRICT = """SET GLOBAL sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES,TRADITIONAL', GLOBAL autocommit = 0
    /*M! , GLOBAL innodb_force_primary_key = 1 */ /*!80013 , GLOBAL sql_require_primary_key = 1 */"""
STATE = """USE app; SELECT MD5(body) FROM files; SELECT * FROM b_report; SELECT * FROM on_typed;
SELECT * FROM computed, Sys.days; SHOW GRANTS FOR absent; SELECT DISTINCT user FROM mysql.user ORDER BY 1;
SELECT action_statement FROM information_schema.triggers ORDER BY trigger_name;
SELECT event_name FROM information_schema.events;
SELECT routine_definition FROM information_schema.routines WHERE routine_schema = 'app' ORDER BY routine_name;
SELECT @@max_allowed_packet, @@event_scheduler /*M! , @@innodb_force_primary_key */;
/*M! SELECT cents FROM prices FOR SYSTEM_TIME ALL ORDER BY 1 */; /*M! SHOW GRANTS FOR PUBLIC */;
/*M! SHOW GRANTS FOR modern */"""


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        yield running


def use_busybox(pod: CommandPod) -> None:
    """Give the pod the shell and the tools of an Alpine image."""
    (tools := pod.scratch.with_name("busybox")).mkdir()
    pod.run("busybox", "--install", "-s", str(tools))
    pod.env["PATH"] = f"{tools}:{pod.env['PATH']}"


def make_certificate(pod: CommandPod) -> str:
    """Return the path of a file with a key and its certificate."""
    request = ("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=db", "-keyout", "-")
    (path := pod.scratch.with_name("tls.pem")).write_text(pod.run("openssl", *request))
    return str(path)


@pytest.mark.parametrize("preset", ["mariadb", "mysql"])
def test_awkward_sql_server_comes_back(pod: CommandPod, tmp_path: Path, preset: str) -> None:
    sql = partial(run_sql, pod, preset)
    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD

    with sql_server(pod, preset, tmp_path / "old"):
        sql(AWKWARD + STRICT)
        before = sql(STATE)
        entry = pod.back_up(preset=preset)

    assert "the view app.forgotten is left out" in str(entry.details["gaps"])
    assert "rounds `app`.`orders`.`weight`" in str(entry.details["gaps"])
    verified = pod.verify(entry)
    assert (verified.problems, verified.refused, verified.warnings) == ((), (), ())

    with sql_server(pod, preset, tmp_path / "new"):
        sql(STRICT)
        for attempt in range(2):
            if attempt:
                use_busybox(pod)
            assert not pod.restore(entry)
            assert sql(STATE) == before
            pod.run(preset, "-uapp", "-papp", "app", stdin="DELETE FROM people WHERE id = 1")

    assert "grant of `app`.`dropped`" in str(pod.warnings)
    assert "loses the values of `app`.`moods`.`mood`" in str(entry.details["gaps"])


def test_account_of_an_earlier_host_name_does_not_stop_the_dump(pod: CommandPod, tmp_path: Path) -> None:
    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD

    with sql_server(pod, "mariadb", tmp_path / "data", "--skip-name-resolve"):
        run_sql(pod, "mariadb", "CREATE USER root@'db-5f7-old', app@'10.42.%'; FLUSH PRIVILEGES")
        entry = pod.back_up(preset="mariadb")

    assert pod.verify(entry).problems == ()


def test_refused_sql_items_are_named_and_the_rest_is_restored(pod: CommandPod, tmp_path: Path) -> None:
    sql = partial(run_sql, pod, "mariadb")
    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD

    with sql_server(pod, "mariadb", tmp_path / "data"):
        sql("""CREATE DATABASE a; CREATE TABLE a.bad (n TINYINT) SELECT 1 n; CREATE TABLE a.t SELECT 'a' n;
            CREATE DATABASE b CHARACTER SET koi8r; CREATE TABLE b.t SELECT 'b' n;
            CREATE DATABASE c; CREATE TABLE c.t SELECT 'c' n""")
        entry = pod.edit_dump(pod.back_up(preset="mariadb"), {b"tinyint": b"hunter2", b"SET koi8r": b"SET other"})

        verified = pod.verify(entry)
        assert verified.problems == ("a.bad has none of 1 rows", "b.t has none of 1 rows")
        assert [item.partition(":")[0] for item in verified.refused] == [
            "table `bad` in database `a`",
            "database `b`",
            "table `t` in database `b`",
        ]

        use_busybox(pod)
        assert pod.restore(entry)[0].endswith("the previous data is in place")
        assert sql("SELECT * FROM a.bad, b.t") == "1\tb"

        sql("DROP DATABASE a; DROP DATABASE b; DROP DATABASE c")
        assert pod.restore(entry)[:-1] == [f"the server refused {item}" for item in verified.refused]
        assert sql("SELECT * FROM a.t, c.t") == "a\tc"

    assert "hunter2" not in str(verified)


@pytest.mark.parametrize("preset", ["mariadb", pytest.param("mysql", marks=pytest.mark.release)])
def test_sql_credentials_are_found(pod: CommandPod, tmp_path: Path, preset: str) -> None:
    sql = partial(run_sql, pod, preset)
    file = tmp_path / "password"
    file.write_text(PASSWORD)
    with sql_server(pod, preset, tmp_path / "data"):
        sql("""CREATE DATABASE app; CREATE TABLE app.t SELECT 1; CREATE DATABASE other; CREATE TABLE other.t SELECT 1;
            CREATE USER app IDENTIFIED BY 'app'; GRANT ALL ON app.* TO app; CREATE DEFINER = app VIEW app.v AS SELECT 1;
            CREATE USER admin IDENTIFIED BY 'admin'; GRANT ALL ON *.* TO admin""")
        plain = pod.env | {"MYSQL_USER": "app", "MYSQL_PASSWORD": "app"}

        for variables, settings in (
            ({"FILE__MYSQL_ROOT_PASSWORD": str(file), "MARIADB_ROOT_PASSWORD": "stale"}, {}),
            ({"MARIADB_ROOT_USER": "admin", "MARIADB_ROOT_PASSWORD": "admin"}, {}),
            ({"OWN": "admin"}, {"user": "admin", "password_env": "OWN"}),
            ({}, {"password_file": str(file)}),
        ):
            pod.env = plain | variables
            assert pod.back_up(preset=preset, **settings).details["counts"] == {"app.t": 1, "other.t": 1}

        pod.env = plain | {"MYSQL_ROOT_PASSWORD": "stale"}
        with pytest.raises(SourceFailed, match=r"tried .*MYSQL_ROOT_PASSWORD.*password_env"):
            pod.back_up(preset=preset)

        pod.env = plain
        entry = pod.back_up(preset=preset)
        assert "only the databases of app@%" in str(entry.details["gaps"])
        assert pod.verify(entry) == ContentReport()
        sql("INSERT INTO app.t VALUES (2)")
        assert not pod.restore(entry)
        assert sql("SELECT * FROM app.t, app.v") == "1\t1"

        sql("CREATE USER echoed IDENTIFIED BY 'line\\n'; GRANT ALL ON *.* TO echoed")
        pod.env = plain | {"MYSQL_ROOT_USER": "echoed", "MYSQL_ROOT_PASSWORD": "line\n"}
        assert "other.t" in pod.back_up(preset=preset).details["counts"]

        pod.env = plain
        (tmp_path / ".my.cnf").write_text("[client]\nuser=admin\npassword=admin\n")
        assert "other.t" in pod.back_up(preset=preset).details["counts"]


def test_mariadb_with_its_own_settings_is_dumped_and_verified(pod: CommandPod, tmp_path: Path) -> None:
    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD
    with sql_server(pod, "mariadb", tmp_path / "data", "--lower-case-table-names=1", "--event-scheduler=DISABLED"):
        script = """CREATE DATABASE app; USE app; CREATE TABLE Orders (n FLOAT UNSIGNED) SELECT 1234567 n;
            CREATE TRIGGER kept BEFORE UPDATE ON Orders FOR EACH ROW SET NEW.n = OLD.n;
            CREATE TABLE hits (n INT) ENGINE = MyISAM;
            ALTER TABLE mysql.proc DROP aggregate"""
        run_sql(pod, "mariadb", script)
        entry = pod.back_up(preset="mariadb")
    routines, later, rounded = entry.details["gaps"].values()
    assert "mariadb-upgrade has not run" in routines
    assert "not dumped at the same moment as the others, such as app.hits (MyISAM)" in later
    assert "rounds `app`.`orders`.`n`" in rounded
    assert pod.verify(entry) == ContentReport()


@pytest.mark.parametrize("busybox", [False, True])
def test_redis_acl_users_come_back(pod: CommandPod, tmp_path: Path, busybox: bool) -> None:
    pod.env |= {"OWN": "line\n"}
    pod.pod["spec"]["containers"][0]["args"] = ["--requirepass", "$(OWN)"]
    (users := tmp_path / "users.acl").touch()

    with redis_server(pod, "--aclfile", str(users)) as client:
        pod.run(*client, "acl", "setuser", "default", ">line\n")
        acl = partial(pod.run, *client, "-a", "line\n", "acl")
        acl("setuser", "app", "on", ">pw", "~a\"'\\*", "+get", "(~b* +set)")
        acl("setuser", "kept", "on", ">old")

        entry = pod.back_up(preset="redis")
        assert pod.verify(entry) == ContentReport()

        acl("setuser", "kept", "resetpass", ">new")
        before = acl("list")
        acl("deluser", "app")
        if busybox:
            use_busybox(pod)

        assert not pod.restore(entry)
        assert acl("list") == before == users.read_text().strip()


def test_redis_credentials_are_found(pod: CommandPod, tmp_path: Path) -> None:
    (tmp_path / "own.conf").write_text('# requirepass no\nrequirepass "s3cret"\n')
    container = pod.pod["spec"]["containers"][0]

    with redis_server(pod, "--requirepass", "s3cret"):
        use_busybox(pod)
        plain = pod.env
        with pytest.raises(SourceFailed, match=r"tried .*REDIS_PASSWORD.*password_env"):
            pod.back_up(preset="redis")

        for variables, arguments in (
            ({"REDIS_HOST_PASSWORD": "s3cret", "REDIS_PASSWORD": "stale"}, []),
            ({"REDIS_ARGS": "--requirepass s3cret --save 60 1"}, []),
            ({"OWN": "s3cret"}, ["--requirepass", "$(OWN)"]),
            ({"OWN": "s3cret"}, ["sh", "-c", 'exec redis-server --requirepass "${OWN}"']),
            ({}, ["--requirepass s3cret"]),
            ({}, [f"{tmp_path}/own.conf"]),
        ):
            pod.env = plain | variables
            container["args"] = arguments
            assert "s3cret" not in str([pod.back_up(preset="redis").details, pod.commands])


def test_redis_with_tls_and_an_acl_user_comes_back(pod: CommandPod, tmp_path: Path) -> None:
    key = make_certificate(pod)
    port = str(free_port())
    options = ["--port", "0", "--tls-port", port, "--tls-cert-file", key, "--tls-key-file", key]
    options += ["--tls-ca-cert-file", key, "--tls-replication", "yes", "--tls-auth-clients", "no"]
    options += ["--user", "default", "off", "--user", "app", "on", ">pw", "~*", "+@all"]
    pod.pod["spec"]["containers"][0]["args"] = options
    pod.env |= {"REDIS_USERNAME": "app", "REDIS_PASSWORD": "pw"}
    cli = ("redis-cli", "-p", port, "--tls", "--insecure", "--user", "app", "--pass", "pw")

    with redis_server(pod, *options):
        pod.run(*cli, stdin="xadd jobs 1-1 k v\nxgroup create jobs workers 0\nselect 5\nset a 1\n")
        entry = pod.back_up(preset="redis")

        pod.run(*cli, "flushall")
        use_busybox(pod)

        assert not pod.restore(entry)
        assert "workers" in pod.run(*cli, "xinfo", "groups", "jobs")
        assert pod.run(*cli, "-n", "5", "get", "a") == "1"


@pytest.mark.parametrize("place", ["file", "flags"])
def test_mongodb_that_requires_tls_comes_back(pod: CommandPod, tmp_path: Path, place: str) -> None:
    key = make_certificate(pod)
    data = tmp_path / "data"
    with mongo_server(pod, data, replica_set=False) as login:
        pod.run("mongoimport", *login, "--writeConcern={w:1,j:true}", stdin='{"_id":1}')

    tls = f"  tls:\n    mode: requireTLS\n    certificateKeyFile: {key} # own\n    CAFile: {key}\n"
    (config := tmp_path / "mongod.yaml").write_text(f"net:\n  port: {pod.env['MONGODB_PORT_NUMBER']}\n{tls}")
    if place == "file":
        pod.pod["spec"]["containers"][0]["args"] = [f"--config={config}"]
        del pod.env["MONGODB_PORT_NUMBER"]
    else:
        pod.env["MONGODB_EXTRA_FLAGS"] = f"--tlsCertificateKeyFile={key}"
    login += ["--ssl", "--tlsInsecure", f"--sslPEMKeyFile={key}"]
    options = [f"--dbpath={data}", f"--config={config}", "--auth", "--nounixsocket"]

    with server(pod, "Waiting for connections", "mongod", *options):
        entry = pod.back_up(preset="mongodb")
        pod.run("mongoimport", *login, "--drop")
        use_busybox(pod)

        assert not pod.restore(entry)
        assert pod.run("mongoexport", *login) == '{"_id":1}'


def test_mongodb_view_in_the_oplog_does_not_stop_the_restore(pod: CommandPod, tmp_path: Path) -> None:
    """The oplog of a dump starts with the last write before it."""
    (tmp_path / "views").mkdir()
    (tmp_path / "views/report.metadata.json").write_text('{"options": {"viewOn": "orders", "pipeline": []}}')
    with mongo_server(pod, tmp_path / "old", replica_set=True) as login:
        pod.run("mongorestore", *login[:-1], "-csystem.js", "-", stdin=bson({"_id": "function"}).decode())
        pod.run("mongoimport", *login, stdin='{"_id":1}')
        pod.run("mongorestore", *login[:-1], f"{tmp_path}/views")
        entry = pod.back_up(preset="mongodb")
    with mongo_server(pod, tmp_path / "new", replica_set=True) as login:
        for _ in range(2):  # the second load finds the stored function
            assert not pod.restore(entry)
        assert pod.run("mongoexport", *login[:-1], "-creport") == '{"_id":1}'


def test_mongodb_collection_that_the_oplog_drops_is_not_expected(pod: CommandPod, tmp_path: Path) -> None:
    with mongo_server(pod, tmp_path / "data", replica_set=True) as login:
        pod.run("mongoimport", *login, stdin="{}")

        def drop_and_dump() -> bytes:
            # The server's own writes can follow the drop, which is then not in the dump's oplog.
            pod.run("mongoimport", *login[:-1], "-cothers", stdin="{}")
            pod.run("mongoimport", *login[:-1], "-cothers", "--drop")
            pod.run("mongodump", *login[:-2], "--oplog", f"--archive={tmp_path}/dump")
            return (tmp_path / "dump").read_bytes()

        until(lambda: b"others" in drop_and_dump())
    dump = (tmp_path / "dump").read_bytes()
    assert "shop.orders" in read_dump(read_mongodb, io.BytesIO(dump)).counts
    assert "shop.orders" not in read_dump(read_mongodb, io.BytesIO(dump.replace(b"others", b"orders"))).counts


def test_refused_mongodb_items_are_named_and_the_rest_is_restored(pod: CommandPod, tmp_path: Path) -> None:
    (tmp_path / "schema").mkdir()
    for name, metadata in {
        "indexed": '{"indexes": [{"name": "n", "key": {"n": 1}, "sparse": true}]}',
        "odd": '{"options": {"collation": {"locale": "fr_CA"}}}',
        "validated": '{"options": {"validator": {"newer": {"$exists": true}}}}',
    }.items():
        (tmp_path / f"schema/{name}.metadata.json").write_text(metadata)

    with mongo_server(pod, tmp_path / "old", replica_set=False) as login:
        pod.run("mongorestore", *login[:-1], f"{tmp_path}/schema")
        for name in ("indexed", "validated"):
            pod.run("mongoimport", *login[:-1], f"-c{name}", "--bypassDocumentValidation", stdin='{"n":1}{"n":1}')
        entry = pod.edit_dump(pod.back_up(preset="mongodb"), {b"sparse": b"unique", b"fr_CA": b"xx_XX"})

    refused = pod.verify(entry).refused
    assert [item.partition(":")[0] for item in refused] == ["collection shop.odd", "indexes of shop.indexed"]

    with mongo_server(pod, tmp_path / "new", replica_set=False):
        assert pod.restore(entry)[:2] == [f"the server refused {item}" for item in refused]
        assert pod.result.records == 4
