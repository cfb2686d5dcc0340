"""Where a rehearsal requests each public name, and which answers pass."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from drkit.cluster.health_urls import SiteAnswer, request_site
from drkit.cluster.topology import ClusterTopology
from drkit.cluster.views.network import IngressView, ServiceView
from drkit.common.values import to_document
from drkit.restore.rehearsal.production import Production
from drkit.restore.rehearsal.sites import SitePlan, judge_answer, plan_sites
from drkit.target.traffic.model import Entrance, EntranceKind, PublicName, RecordedTraffic
from tests.support.restore.step_runner import make_config

HOST = "shop.example.org"
LOGIN = SiteAnswer(url=f"https://{HOST}/", status=401, has_valid_certificate=True)
BALANCER = Entrance(kind=EntranceKind.BALANCER, address="192.0.2.1", owner="lb")
TUNNEL = Entrance(kind=EntranceKind.TUNNEL, address="tunnel.example.net")
DIRECT = PublicName(name=HOST, record=HOST, entrances=(BALANCER,), answer=LOGIN, direct_answer=LOGIN)
TUNNELED = DIRECT.replace(entrances=(TUNNEL,), direct_answer=None)


def plan(name: PublicName, *health: str) -> SitePlan:
    service = {"protocol": "tcp", "listen_port": 443, "destination_port": 30443, "proxyprotocol": True}
    topology: ClusterTopology = {
        "traffic": to_document(RecordedTraffic(names=(name,))),
        "hetzner": {"load_balancers": [{"name": "lb", "services": [service]}]},
    }
    ingress = {
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"rules": [{"host": HOST}], "tls": [{"hosts": [HOST], "secretName": "certificate"}]},
    }

    production = Production(topology=topology, applications=(), objects={IngressView.resource.path: [ingress]})
    return plan_sites(production, make_config(health=[{"url": url} for url in health]))


def test_request_arrives_as_from_the_load_balancer() -> None:
    (site,) = plan(DIRECT).sites

    assert (site.application, site.node_port, site.proxy_protocol) == ("shop", 30443, True)


def test_proxy_header_precedes_a_request_at_another_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        address, port = listener.getsockname()
        answer = pool.submit(request_site, f"http://{HOST}/", address, port=port, proxy_protocol=True)

        connection, _ = listener.accept()
        with connection, connection.makefile("rb") as stream:
            lines = list(iter(stream.readline, b"\r\n"))
            connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")

    assert answer.result().status == 204
    assert lines[0].startswith(b"PROXY TCP4 ")
    assert f"Host: {HOST}\r\n".encode() in lines


def test_answer_must_equal_the_recorded_one() -> None:
    (site,) = plan(DIRECT, LOGIN.url).sites

    assert not judge_answer(site, LOGIN).problem
    assert judge_answer(site, LOGIN.replace(status=200)).problem == "it answers 200 instead of 401"
    assert "certificate" in judge_answer(site, LOGIN.replace(has_valid_certificate=False)).problem


def test_only_a_server_error_can_be_blamed_on_a_workload() -> None:
    (site,) = plan(DIRECT).sites

    assert judge_answer(site, LOGIN.replace(status=503)).is_routed
    assert not judge_answer(site, LOGIN.replace(status=404)).is_routed


@pytest.mark.parametrize(("status", "problem"), [(200, ""), (404, "it answers 404"), (502, "it answers 502")])
def test_name_behind_a_tunnel_must_be_routed(status: int, problem: str) -> None:
    planned = plan(TUNNELED)
    (site,) = planned.sites

    assert judge_answer(site, SiteAnswer(url=LOGIN.url, status=status)).problem == problem
    assert "exact answer" in planned.not_tested[0]


@pytest.mark.parametrize("name", [TUNNELED.replace(name="other.example.org"), TUNNELED.replace(answer=None)])
def test_name_that_cannot_be_requested_is_listed(name: PublicName) -> None:
    planned = plan(name)

    assert planned.sites == []
    assert name.name in planned.not_tested[0]


def test_services_behind_a_tunnel_are_requested_instead_of_the_ingress() -> None:
    annotations = {"external-dns.alpha.kubernetes.io/hostname": HOST}
    ports = [{"port": 8080}, {"port": 5432}, {"name": "web", "port": 81}, {"name": "http-metrics", "port": 80}]
    service = {
        "metadata": {"namespace": "shop", "name": "web", "annotations": annotations},
        "spec": {"clusterIP": "10.43.0.2", "selector": {"app": "web"}, "ports": ports},
    }
    pod = {
        "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "web", "labels": {"app": "web"}},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }

    topology: ClusterTopology = {"traffic": to_document(RecordedTraffic(names=(TUNNELED,)))}
    objects = {ServiceView.resource.path: [service], "/api/v1/pods": [pod]}
    production = Production(topology=topology, applications=(), objects=objects)
    sites = plan_sites(production, make_config()).sites

    assert [route.host for route in production.routes] == [HOST]
    assert [site.url for site in sites] == ["http://web.shop.svc:8080/", "http://web.shop.svc:81/"]

    answers = [SiteAnswer(url=sites[0].url, status=status) for status in (404, 503)]
    assert [judge_answer(sites[0], answer).problem for answer in answers] == ["", "it answers 503"]


def test_label_has_no_credentials() -> None:
    health, _front_page = plan(DIRECT, f"https://user:secret@{HOST}/health?token=secret").sites

    assert health.label == f"https://{HOST}/health"
