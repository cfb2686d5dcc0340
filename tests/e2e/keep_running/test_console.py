"""The web console in a real browser, on real backups of a database and of the objects in an in-memory API."""

from __future__ import annotations

import base64
import json
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode
from zoneinfo import ZoneInfo

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect
from psycopg import sql

from drkit.common.values import from_document
from drkit.config.loader import update_config
from drkit.restore.engine.rehearsal_record import save_record
from drkit.service.console.known_requests import KNOWN_REQUESTS
from drkit.service.console.server.console_app import create_app
from drkit.service.console.server.login import issue_token
from drkit.service.console.server.routes import routes
from drkit.service.console.server.settings import ServerSettings
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from tests.support.audit.reference_cluster import reference
from tests.support.console import HOSTILE, Console, chromium, running_console, settle, write_drills
from tests.support.html_checks import browser_needed
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.plain_words import find_internal_words
from tests.support.rehearsal_records import rehearsed
from tests.support.runbooks import Block, guide
from tests.support.site import Site, finish
from tests.support.waiting import until

pytestmark = [pytest.mark.hours, browser_needed]

TIMEOUT_MS = 300_000
TABLES = f"""
    create table orders (id int primary key);
    insert into orders values (1), (2), (3);
    create table {sql.Identifier(HOSTILE).as_string()} (id int);
"""
SECRET_VALUES = ("first-secret-value", "second-secret-value")
_AT_ANOTHER_TIME = """
import sys
from datetime import UTC, datetime
from drkit.common.clock import SystemClock
offset = datetime.fromisoformat(sys.argv[1]) - datetime.now(UTC)
SystemClock.now = lambda _: datetime.now(UTC) + offset
sys.argv[:3] = ["drkit"]
from drkit.cli.main import main
main()
"""
expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as running:
        yield running


@pytest.fixture
def zone() -> ZoneInfo:
    """Return a zone in which the date does not change during the test."""
    return next(zone for zone in map(ZoneInfo, ("Europe/Berlin", "Asia/Tokyo")) if datetime.now(zone).hour != 23)


@pytest.fixture
def page(browser: Browser, zone: ZoneInfo) -> Iterator[Page]:
    """Yield a page that must run no foreign script, and must not try to load anything that its policy forbids."""
    # Without a graphics card, the spinner would take the processor from the work that it waits for.
    context = browser.new_context(
        timezone_id=zone.key, reduced_motion="reduce", permissions=["clipboard-read", "clipboard-write"]
    )
    context.set_default_timeout(TIMEOUT_MS)
    opened = context.new_page()
    problems = list[str]()
    opened.on("dialog", lambda dialog: problems.append(dialog.message))
    opened.on("pageerror", lambda error: problems.append(error.message))
    opened.on("console", lambda message: problems.extend([message.text] * ("Security Policy" in message.text)))
    yield opened
    context.close()
    assert problems == []


@pytest.fixture
def shop(site: Site, database: Callable[..., str], absent_database: Callable[..., str]) -> str:
    """Configure a database and a target for it, and return the database's name."""
    name = database(TABLES)
    site.write({"shop": name}, targets={"shop": absent_database()}, extra_yaml="schedule: {backup: 0 0 29 2 *}")
    return name


def back_up_at(site: Site, moment: datetime) -> None:
    replace(site, wrapper=(sys.executable, "-c", _AT_ANOTHER_TIME, moment.astimezone(UTC).isoformat())).run("backup")


def test_five_clicks_lead_to_the_command_that_restores_a_table(
    site: Site, shop: str, page: Page, zone: ZoneInfo
) -> None:
    yesterday = datetime.now(zone).date() - timedelta(days=1)
    back_up_at(site, datetime.combine(yesterday, time(14, 20), zone))
    with site.connect(shop) as session:
        session.execute("delete from orders where id > 1")
    back_up_at(site, datetime.combine(yesterday, time(14, 40), zone))

    assert guide("console").blocks[0].text.strip() == "drkit web"
    with running_console(site) as console:
        page.goto(console.link)
        expect(page.get_by_role("img", name="Days: 1 backed up, 29 no backup").first).to_be_visible()
        page.get_by_role("link", name="database/shop").click()
        page.get_by_role("link", name="Restore database/shop").click()
        page.get_by_role("radio", name="public.orders").click()
        page.get_by_label("As of").click()
        page.keyboard.type("14:29 yesterday")
        page.get_by_role("button", name="Show the plan").click()
        expect(page.get_by_role("listitem").filter(has_text="create the table orders_")).to_be_visible()
        utc = datetime.combine(yesterday, time(14, 29), zone).astimezone(UTC)
        expect(page.locator("main time")).to_contain_text(f"{yesterday} 14:29")
        expect(page.locator("main time")).to_contain_text(f"{utc:%H:%M} UTC")
        page.get_by_role("button", name="Copy").click()
        expect(page.get_by_role("button", name="Copied")).to_be_visible()
        command = page.evaluate("navigator.clipboard.readText()")

    site.run_block(Block(f"cd /; {command}", 0))
    with site.connect(shop) as session:
        assert session.execute(f"select count(*) from orders_{utc:%Y%m%d_%H%M}").fetchone() == (3,)
        assert session.execute("select count(*) from orders").fetchone() == (1,)


def test_shrunk_data_comes_back_with_only_the_keyboard(site: Site, shop: str, page: Page) -> None:
    for change in ("insert into orders select generate_series(4, 1000)", "delete from orders where id > 5"):
        with site.connect(shop) as session:
            session.execute(change)
        site.run("backup")

    def press(role: Any, name: str) -> None:
        page.get_by_role(role, name=name).first.focus()
        page.keyboard.press("Enter")

    with running_console(site) as console:
        page.set_content(f'<a href="{console.link}">log in</a>')  # as in a terminal in the browser
        press("link", "log in")
        on_overview = page.locator("li", has_text="shrank").locator("button").first.get_attribute("data-copy")

        press("link", "database/shop")
        expect(page.get_by_role("row", name="shrunk: database/shop")).to_have_count(1)
        expect(page.locator("a.primary")).to_have_text("Undo it to the last good backup…")
        press("link", "last good backup")
        press("button", "Copy")
        until(lambda: page.evaluate("navigator.clipboard.readText()"))
        command = page.evaluate("navigator.clipboard.readText()")

        page.goto(f"{console.origin}/browse/diff")
        expect(page.locator(".remarks")).to_contain_text("its rows were only counted")

        page.goto(console.origin)
        press("button", "Verify now")
        expect(page.get_by_role("row", name="restores the newest backups in a test")).to_contain_text("ok")

    assert command.startswith(str(on_overview))
    site.run_block(Block(f"{command} --confirm shop", 0))
    with site.connect(shop) as session:
        assert session.execute("select count(*) from orders").fetchone() == (1000,)


@pytest.mark.usefixtures("shop")
def test_backup_is_started_by_the_scheduler(site: Site, page: Page) -> None:
    site.environment["PASSPHRASE"] = (site.path / "passphrase").read_text()
    site.config.write_text(site.config.read_text().replace("{file: passphrase}", "{env: PASSPHRASE}"))

    scheduler = site.start("setup", "schedule", "run")
    try:
        until(lambda: site.run("setup", "schedule", "show", "--json").json()["scheduler"]["running"], 300, 1)
        with running_console(replace(site, environment={})) as console:  # only the scheduler has the passphrase
            page.goto(console.link)
            page.get_by_role("button", name="Back up now").click()
            expect(page.get_by_role("row", name="takes a backup")).to_contain_text("backup")

            page.get_by_role("link", name="backup", exact=True).click()
            expect(page.locator(".log")).to_contain_text("database/shop")
    finally:
        scheduler.terminate()
        assert finish(scheduler).status == 0

    assert len(site.points()) == 1


@pytest.mark.usefixtures("api")
def test_undo_in_three_clicks_then_a_dead_cluster_and_its_restore(site: Site, shop: str, page: Page) -> None:
    site.run("backup", "databases")
    with site.connect(shop) as session:
        session.execute("delete from orders")

    with running_console(site) as console:
        page.goto(console.link)
        expect(page.locator(".applications tr", has_text="database/shop")).to_contain_text("of rows")
        expect(page.locator(".banner")).to_have_count(0)

        page.get_by_role("link", name="database/shop").click()
        page.get_by_role("link", name="Undo to the last backup").click()
        page.get_by_role("button", name="Copy").click()
        until(lambda: page.evaluate("navigator.clipboard.readText()"))
        command = page.evaluate("navigator.clipboard.readText()")

        site.run_block(Block(f"{command} --confirm shop", 0))
        with site.connect(shop) as session:
            assert session.execute("select count(*) from orders").fetchone() == (3,)

        page.get_by_role("link", name="Restore", exact=True).click()
        expect(page.get_by_role("link", name="shop undone to today")).to_be_visible()

        kubeconfig(site.path, "http://127.0.0.1:1")
        for path in ("/jobs", "/"):
            page.goto(console.origin + path)
            expect(page.locator(".banner")).to_contain_text(re.compile(r"The cluster does not answer.\s+drkit "))
        expect(page.locator(".answer").first).to_contain_text("No")
        require_usable(page, [("light", 360)])

        follow_a_restore(site, page, console)


def follow_a_restore(site: Site, page: Page, console: Console) -> None:
    with site.connect("postgres") as session, session.transaction():
        session.execute("lock table pg_database in share mode")  # the restore waits at CREATE DATABASE
        restore = site.start("restore", "--to", "spare", "--only", "database/shop")
        for path in ("/runbooks", "/"):
            page.goto(console.origin + path)
            banner = page.locator(".banner").first
            expect(banner).to_contain_text(re.compile(r"The restore of shop to spare is running.\s+\d+ of \d+ steps"))

        page.get_by_role("link", name="Follow it").click()
        expect(page.get_by_role("row", name="create shop")).to_contain_text("running")
        page.evaluate("window.wasNotReloaded = true")
    assert finish(restore).status == 0
    expect(page.get_by_text("Restored; row counts match the backup")).to_be_visible()
    assert page.evaluate("window.wasNotReloaded")


@pytest.fixture
def api(site: Site, shop: str) -> Iterator[MemoryApi]:
    """Add the reference cluster's objects to the site, and a Secret and a ConfigMap with a hostile name."""
    with memory_api() as served:
        served.resources = []
        meta = {"namespace": "docfast", "name": HOSTILE.replace("/", "")}
        kinds = reference() | {
            "secrets": [{"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": {}}],
            "configmaps": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": {}}],
        }

        for name, objects in ((name, objects) for name, objects in kinds.items() if objects and "cnpg" not in name):
            (plural, _, group) = name.partition(".")
            version = objects[0]["apiVersion"].rpartition("/")[2]
            kind = resource(
                plural, objects[0]["kind"], group, version, namespaced="namespace" in objects[0]["metadata"]
            )
            served.resources.append(kind)
            served.add(kind, *objects)

        cluster = f"cluster: {{name: shop, kubeconfig: {kubeconfig(site.path, served.url)}}}\nvaults:\n"
        cluster += "  cluster: {url: objects, passphrase: {file: passphrase}}"
        site.config.write_text(site.config.read_text().replace("cluster: {name: shop}\nvaults:", cluster))
        yield served


def make_history(site: Site, api: MemoryApi) -> list[str]:
    """Back up twice, restore, fix a finding and add drills. Return an address of each page."""
    for value in SECRET_VALUES:
        api.objects["/api/v1/secrets"][0]["data"] = {"password": base64.b64encode(value.encode()).decode()}
        api.objects["/api/v1/configmaps"][0]["data"] = {"url": value}
        site.run("backup", "manifests")

    # The nodes of this cluster do not exist, so the job gets only the database.
    with_cluster = site.config.read_text()
    update_config(site.config, {("cluster", "kubeconfig"): None})
    site.run("setup", "schedule", "once", "backup")
    site.config.write_text(with_cluster)

    restore = site.run("restore", "--to", "spare", "--only", "database/shop", "--json").json()["restore"]

    (application,) = (
        item for item in api.objects["/apis/apps/v1/deployments"] if item["metadata"]["name"] == "docfast"
    )
    for replicas in (1, 2):
        application["spec"]["replicas"] = replicas
        site.run("drill", "audit", "--fail-on", "never")
    run = write_drills(site.path / "state/drkit/drills", "shop", ["worker-down"], 13, title=HOSTILE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(site.path / "state"))
        save_record(rehearsed(datetime.now(UTC) - timedelta(days=1)).replace(cluster="shop"))

    name = HOSTILE.replace("/", "")
    pages: list[tuple[str, dict[str, str]]] = [
        *(
            (path, {})
            for path in ("/", "/time-line", "/browse", "/browse/diff", "/drills", "/audit", "/jobs", "/runbooks")
        ),
        ("/application", {"name": "database/shop"}),
        ("/rehearsal", {}),
        ("/browse", {"source": "database/shop"}),
        ("/browse", {"source": "manifests", "folder": "docfast/Secret/"}),
        *(("/browse/object", {"name": f"manifests/docfast/{kind}/{name}"}) for kind in ("Secret", "ConfigMap")),
        ("/browse/search", {"pattern": "<img"}),
        ("/restore", {"name": "database/shop"}),
        ("/restore/plan", {"name": f"database/shop:public.{sql.Identifier(HOSTILE[:63]).as_string()}"}),
        ("/restore/plan", {"name": "database/shop", "target": "spare"}),
        ("/restore/run", {"target": "spare", "restore": restore}),
        ("/drills", {"scenario": "worker-down"}),
        ("/drills/run", {"run": run}),
        ("/jobs/log", {"job": "backup"}),
        ("/runbooks/page", {"situation": "damaged-database"}),
    ]

    assert len({path for path, _ in pages}) == len(routes.deferred_functions) - 2  # not the form and the assets
    return [f"{path}?{urlencode(arguments)}" for path, arguments in pages]


@pytest.mark.slow
def test_every_page_is_accessible_and_shows_names_as_text_and_no_values(site: Site, api: MemoryApi, page: Page) -> None:
    addresses = make_history(site, api)
    texts = {}

    with running_console(site) as console:
        page.goto(console.link)
        for address in addresses:  # the worker answers these while the browser checks the first pages
            assert page.request.get(console.origin + address).ok, address
        for number, address in enumerate(addresses):
            page.goto(console.origin + address)
            settle(page)
            texts[address] = page.locator("main").inner_text()

            assert page.locator("[role=alert]:visible").all_inner_texts() == [], address
            assert page.locator(".strip path").count() or "/drills/run" not in address
            assert page.locator("img, main script").count() == 0, address
            require_usable(page, [("light", 360), ("dark", 1920)] if number % 2 else [("dark", 360), ("light", 1920)])

    assert sum("<img src=x onerror=alert(1)>" in text for text in texts.values()) >= 9
    require_plain_words(texts)
    assert "password" in texts["/browse/diff?"]
    assert "no drill has run since then" in texts["/audit?"]

    answers = "".join(path.read_text() for path in (site.path / "cache/drkit/console").rglob("*.json"))
    for value in SECRET_VALUES:
        assert value not in answers
        assert base64.b64encode(value.encode()).decode() not in answers
    require_every_field_is_escaped(site.path / "cache/drkit/console/shop", addresses)


def require_plain_words(texts: dict[str, str]) -> None:
    # A job's log is as detailed as --verbose. The audit's fixes say "datastore", as k3s's manual does.
    for address, text in texts.items():
        if not address.startswith("/jobs/log"):
            checked = text.replace("datastore", "") if address.startswith("/audit") else text
            assert find_internal_words(checked) == [], address


def require_usable(page: Page, views: list[tuple[Any, int]]) -> None:
    for scheme, width in views:
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate("document.documentElement.scrollWidth") <= width, page.url
        violations = Axe().run(page).response["violations"]
        serious = [item for item in violations if item["impact"] in {"serious", "critical"}]
        assert [(item["id"], item["nodes"][0]["html"]) for item in serious] == [], (page.url, scheme, width)


class _Markup(HTMLParser):
    """Collects the tags and attributes that only ``HOSTILE`` has."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag == "img" or "onerror" in dict(attrs) or (tag == "script" and not attrs):
            self.found.append(tag)


def require_every_field_is_escaped(path: Path, addresses: list[str]) -> None:
    """Put markup into each text of each answer that accepts any text, and render the pages again."""
    directory = ConsoleDirectory(path)
    app = create_app(ServerSettings(cluster=HOSTILE, directory=path))
    app.testing = True
    client = app.test_client()
    client.get(f"/login?token={issue_token(directory)}")

    for file in directory.answers.glob("*.json"):
        document = json.loads(file.read_text())
        declared = KNOWN_REQUESTS[file.name.partition(".")[0]].result_type()
        for field in sorted(field_names(document)):
            try:
                from_document(declared, changed := with_markup(document, field))
            except ValueError:
                continue
            document = changed
        file.write_text(json.dumps(document))

    for address in addresses:
        is_named_by_an_answer = address.startswith("/application")
        response = client.get(address + quote(HOSTILE) if is_named_by_an_answer else address)
        parser = _Markup()
        parser.feed(response.text)
        assert (response.status_code, parser.found) == (200, []), address
        assert response.text.count("onerror") > 1, address


_REFERENCES = frozenset({"runbook", "risk", "lane", "run", "situation", "parts", "invariants", "expect", "entries"})
"""These fields name something that drkit itself has defined. The entries of a drill are too many to try."""


def field_names(document: Any) -> set[str]:
    if isinstance(document, list):
        return set().union(*map(field_names, document))
    if isinstance(document, dict):
        return set(document).union(*(field_names(value) for key, value in document.items() if key not in _REFERENCES))
    return set()


def with_markup(document: Any, field: str, *, is_selected: bool = False) -> Any:
    if isinstance(document, dict):
        return {
            key: value if key in _REFERENCES else with_markup(value, field, is_selected=key == field)
            for key, value in document.items()
        }
    if isinstance(document, list):
        return [with_markup(item, field, is_selected=is_selected) for item in document]
    return document + HOSTILE if is_selected and isinstance(document, str) else document
