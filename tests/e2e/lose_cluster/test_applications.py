"""Third-party applications, as processes, decide whether their database and their volume were restored."""

from __future__ import annotations

from functools import partial

import pytest

from drkit_lab.postgres import LabPostgres
from tests.support.applications import APPLICATIONS
from tests.support.applications.application import Application
from tests.support.applications.as_process import create_database, new_server, run_process
from tests.support.applications.judge import Judge
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.site import Site
from tests.support.stages import variants
from tests.support.volume_site import volume_site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(COLD_START_SECONDS)]


# test_one_moment.py has the applications with files in CI, and tests/e2e/undo/test_gate.py has Prometheus.
IN_CI = [application for application in APPLICATIONS if application.name == "miniflux"]


@pytest.mark.parametrize(
    "application", variants(APPLICATIONS, main=IN_CI, others="release"), ids=lambda application: application.name
)
def test_application_works_after_the_loss_of_its_data(
    application: Application, site: Site, tmp_path_factory: pytest.TempPathFactory
) -> None:
    judge = Judge(application)
    start = partial(run_process, application, application.install(), tmp_path_factory.mktemp("application"))

    with volume_site(tmp_path_factory.mktemp("node")) as volume:
        with new_server(site.postgres.major) as old:
            if application.has_database:
                create_database(application, old)

            with start(volume=volume.root, server=old) as endpoint:
                judge.populate(endpoint)
                if application.has_database:
                    configure(site, application, old)
                    site.run("backup")
                if application.has_volume:
                    assert volume.back_up().details["copied_while_running"] == []

                application.write(endpoint, "written after the backup")
                with pytest.raises(AssertionError, match="written after the backup"):
                    judge.assert_complete(endpoint)

        volume.lose_files()

        with new_server(site.postgres.major) as new:
            if application.has_database:
                site.environment["SPARE_URL"] = new.address(application.name)
                site.run("restore", "--to", "spare")
            if application.has_volume:
                volume.load()

            with start(volume=volume.root, server=new) as endpoint:
                judge.assert_works(endpoint)


def configure(site: Site, application: Application, server: LabPostgres) -> None:
    site.environment["DATABASE_URL"] = server.address(application.name)
    site.environment["PASSPHRASE"] = "only for this test"
    site.config.write_text("""
        vaults: {databases: {url: vault, passphrase: {env: PASSPHRASE}}}
        databases: [{name: application, dsn: {env: DATABASE_URL}}]
        targets: {spare: {databases: [{name: application, dsn: {env: SPARE_URL}}]}}
    """)
