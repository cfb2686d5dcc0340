"""The public names of an application, and its data outside the cluster."""

from __future__ import annotations

import base64

import pytest

from drkit.cluster.kube.api import Object
from drkit.service.status.report import render_applications
from drkit.sources.kinds import report_inventory
from tests.support.kube.inventory_objects import claim, discovery, pod_spec, protections, running_pod, thing

SERVICES = [
    thing("Namespace", "data"),
    thing("Service", "shop/db", spec={"clusterIP": "10.43.0.7"}),
    thing("Service", "shop/managed", spec={"externalName": "db.provider.example"}),
    thing("Service", "shop/by-hand", spec={"clusterIP": "None"}),
    thing(
        "EndpointSlice",
        "shop/by-hand-1",
        labels={"kubernetes.io/service-name": "by-hand"},
        endpoints=[{"addresses": ["192.0.2.8"]}],
    ),
]


def pod_with(**container: object) -> Object:
    return running_pod("shop/web-0", {"containers": [{"name": "main", **container}]}, "StatefulSet/web")


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"DATABASE_URL": "postgres://shop:p@ss/w:rd@db.example.org:5432/shop?sslmode=require"}, ["db.example.org"]),
        ({"SPRING_URL": "jdbc:mysql://192.0.2.7/shop"}, ["192.0.2.7"]),
        ({"STORE": "mongodb+srv://u:p@cluster0.example.net/"}, ["cluster0.example.net"]),
        ({"GITEA__database__HOST": "db.example.org:5432"}, ["db.example.org"]),
        ({"URL": "jdbc:sqlserver://db.example.org;user=shop;password=p@ss.word"}, ["db.example.org"]),
        ({"URL": "postgres://db.example.org/shop?password=p@ss.word"}, ["db.example.org"]),
        ({"URL": "postgres://u:p@db.provider.data/shop", "DB_HOST": "db-0.db.shop"}, ["db.provider.data"]),
        ({"URL": "ecto://u:p@[2001:db8::2]:5432/shop"}, ["2001:db8::2"]),
        ({"DSN": "u:p@tcp(db.example.org:3306)/shop?parseTime=true"}, ["db.example.org"]),
        ({"KC_DB_URL_HOST": "a.example", "database__connection__host": "b.example"}, ["a.example", "b.example"]),
        (
            {"SUPABASE_URL": "https://project.example.org", "ELASTICSEARCH_URL": "http://db:9200"},
            ["project.example.org"],
        ),
        ({"S3_BUCKET": "photos", "S3_ENDPOINT": "https://s3.example", "MINIO_ENDPOINT": "http://db"}, ["photos"]),
        ({"TOKEN_BITBUCKET": "0123456789abcdef"}, []),
        ({"S3" * 500_000: "photos"}, []),
        ({"PGHOST": "by-hand"}, ["192.0.2.8"]),
        ({"POSTGRES_SERVER": "db.example.org", "ES_HOST": "192.0.2.7"}, ["db.example.org", "192.0.2.7"]),
        ({"DSN": "host=db.example.org user=shop dbname=shop"}, ["db.example.org"]),
        ({"ConnectionStrings__Default": "Host=db.example.org;Database=shop"}, ["db.example.org"]),
        ({"DB_HOST": "db-0.db", "REDIS_URL": "redis://db-1.db:6379", "FILES_HOST": "files.example.org"}, []),
        ({"S3_BUCKET": "my_photos"}, ["my_photos"]),
        ({"DOCKER_INFLUXDB_INIT_BUCKET": "cluster", "S3_CREATE_BUCKET": "true"}, []),
        ({"S3_UPLOAD_BUCKET_NAME": "wiki", "S3_UPLOAD_BUCKET_URL": "http://minio:9000"}, []),
        ({"PGHOST": "managed"}, ["db.provider.example"]),
        ({"DB_HOST": "db", "REDIS_HOST": "cache.data", "PGHOST": "10.43.0.7", "MYSQL_HOST": "127.0.0.1"}, []),
        ({"URL": "postgres://shop@db.data.svc.cluster.local/shop", "HOME_PAGE": "https://example.org"}, []),
        ({"S3_BUCKET": "photos", "S3_ENDPOINT": "https://objects.example.org"}, ["photos"]),
        ({"RESTIC_REPOSITORY": "s3:https://objects.example.org/archive/shop"}, ["archive"]),
        ({"REPLICA": "s3://archive/shop"}, ["archive"]),
        ({"S3_BUCKET": "photos", "S3_ENDPOINT": "http://minio.data:9000"}, []),
    ],
)
def test_data_outside_the_cluster_is_listed_as_not_covered(variables: dict[str, str], expected: list[str]) -> None:
    pod = pod_with(env=[{"name": name, "value": value} for name, value in variables.items()])
    secret = thing(
        "Secret",
        "shop/env",
        data={name: base64.b64encode(value.encode()).decode() for name, value in variables.items()},
    )
    with_secret = pod_with(envFrom=[{"secretRef": {"name": "env"}}])

    listed = {f"shop/{name}": "not covered: it is outside the cluster" for name in expected}
    assert protections(discovery(pod, *SERVICES)) == listed
    assert protections(discovery(with_secret, secret, *SERVICES)) == listed


def test_url_is_found_in_a_cron_job_that_builds_it_from_other_variables() -> None:
    variables = [{"name": "SERVER", "value": "db.example.org"}, {"name": "URL", "value": "postgres://$(SERVER)/shop"}]
    template = {"spec": {"containers": [{"name": "main", "env": variables}]}}
    job = thing("CronJob", "shop/report", spec={"jobTemplate": {"spec": {"template": template}}})

    assert list(protections(discovery(job))) == ["shop/db.example.org"]


def test_arguments_prefixes_and_shares_are_found() -> None:
    pod = pod_with(
        command=["server", "--cache=redis://cache.example.org"],
        args=["--database=postgres://db.example.org/shop"],
        envFrom=[{"prefix": "DB_", "configMapRef": {"name": "env"}}],
        volumeMounts=[{"name": name, "mountPath": f"/{name}"} for name in ("photos", "documents", "secrets")],
    )
    pod["spec"]["volumes"] = [
        {"name": "photos", "nfs": {"server": "nas", "path": "/photos"}},
        {"name": "documents", "csi": {"driver": "smb.csi.k8s.io", "volumeAttributes": {"source": "//nas/documents"}}},
        {"name": "secrets", "csi": {"driver": "secrets-store.csi.k8s.io", "volumeAttributes": {"class": "vault"}}},
    ]
    settings = thing("ConfigMap", "shop/env", data={"HOST": "192.0.2.7"})

    places = {"//nas/documents", "nas:/photos", "cache.example.org", "db.example.org", "192.0.2.7"}
    assert set(protections(discovery(pod, settings))) == {f"shop/{place}" for place in places}


def test_database_with_a_connection_string_in_the_configuration_is_covered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSN", "postgres://backup@db.example.org/shop")
    pod = pod_with(env=[{"name": "DB_HOST", "value": "db.example.org"}])

    assert protections(discovery(pod, databases=[{"name": "shop", "dsn": {"env": "DSN"}}])) == {}


def test_table_groups_names_and_data_by_namespace() -> None:
    share = pod_spec("data")
    share["volumes"] = [{"name": "v0", "nfs": {"server": "nas.example.org"}}]

    call = discovery(
        thing("Ingress", "shop/web", spec={"rules": [{"host": "shop.example.org"}, {}]}),
        thing("HTTPRoute", "wiki/web", spec={"hostnames": ["wiki.example.org"]}),
        thing("IngressRoute", "blog/web", spec={"routes": [{"match": "Host(`a.example`) || Host(`b.example`)"}]}),
        claim("shop/uploads"),
        running_pod("shop/player-0", share, "StatefulSet/player"),
    )

    assert list(render_applications(report_inventory(call).applications)) == [
        "",
        "APPLICATION                  DATA                 BACKUP",
        "blog (a.example, b.example)  none",
        "shop (shop.example.org)      claim uploads        files",
        "                             nfs nas.example.org  NOT COVERED: it is outside the cluster",
        "wiki (wiki.example.org)      none",
    ]
