"""What Helm makes of the chart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]  # it has annotations, and no py.typed
import pytest
import yaml

from drkit import __version__
from drkit.config.in_pod import RECOVERY_RECORD_KEY
from drkit.config.job_sections import ScheduleConfig
from drkit.config.kubernetes_section import STATE_CLAIM, KubernetesConfig
from drkit.config.model import Config
from drkit.service.schedule.jobs import configured_jobs
from drkit.setup.config_file import render_config
from drkit.sources.downloads.consent import CONSENT_VARIABLE
from drkit.sources.downloads.store import DIRECTORY_VARIABLE
from drkit_lab.packages import HELM_VERSION
from tests.support.chart import (
    CHART,
    COMPONENTS,
    EVERY_OPTION,
    HELM_3,
    REQUIRED,
    SECRETS,
    Installation,
    Values,
    render,
    run_helm,
    users_cache,
    vault,
)
from tests.support.discovered_cluster import REFERENCE
from tests.support.hints import find_command, subcommands
from tests.support.kube.api_server import NAMESPACES, memory_api
from tests.support.kube.kubeconfigs import kubeconfig
from tools import chart

pytestmark = pytest.mark.slow

HELMS = pytest.mark.parametrize("version", [HELM_VERSION, pytest.param(HELM_3, marks=pytest.mark.slow)])
_JOBS = ("backup", "copies", "prune", "verify", "verify_deep", "reap", "drills")
_SECTIONS = ("copies", "databases", "volumes", "patches", "failover", "health", "targets")
VARIANTS: dict[str, Values] = {
    "defaults": REQUIRED,
    "every option": EVERY_OPTION,
    "rehearsals": {**REQUIRED, "rehearsal": {"budget": 2}},
    "declined rehearsals": {**REQUIRED, "rehearsal": {"budget": 0}},
    "other times": {**REQUIRED, "schedule": {job: f"{minute} 1 * * *" for minute, job in enumerate(_JOBS)}},
    "nulls": {
        **REQUIRED,
        **dict.fromkeys(_SECTIONS),
        "cluster": {**REQUIRED["cluster"], "ssh": {"key": "root.key", "port": None}},
        "schedule": dict.fromkeys((*_JOBS, "rehearsal")),
        "rehearsal": {"budget": None},
        "drills": {"watchdog": None},
        "kubernetes": {"namespace": "drkit", "storage_class": None},
    },
}


def test_generated_files_are_current() -> None:
    """Run ``make chart`` if they are not."""
    with users_cache():
        generated = chart.model_files() | chart.example_files()
    for name, text in generated.items():
        assert (CHART / name).read_text() == text, name
    description = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert description["version"] == description["appVersion"] == __version__


@HELMS
def test_lint_passes(version: str) -> None:
    result = run_helm("lint", "--strict", values=EVERY_OPTION, version=version)
    assert result.returncode == 0, result.stdout + result.stderr


def test_sample_sets_every_option_and_starts_every_component() -> None:
    settings = EVERY_OPTION["kubernetes"]
    assert [
        key for key, default in KubernetesConfig().model_dump().items() if settings.get(key, default) == default
    ] == []
    assert {*_JOBS, "rehearsal"} == ScheduleConfig.model_fields.keys() - {"external", "time_zone", "limit"}
    assert render().pods.keys() == set(COMPONENTS)


def test_every_pod_runs_a_command_that_exists() -> None:
    for name, pod in render().pods.items():
        command, _arguments = find_command(pod["spec"]["containers"][0]["args"])
        assert not subcommands(command), name


@pytest.mark.parametrize("variant", ["every option", "nulls"])
def test_objects_match_the_kubernetes_schemas(variant: str) -> None:
    objects = render(VARIANTS[variant]).objects
    names = [(obj["kind"], obj["metadata"].get("namespace"), obj["metadata"]["name"]) for obj in objects]
    assert len(set(names)) == len(names)
    for obj in objects:
        kubernetes_validate.validate(obj, "1.34", strict=True)


def test_helm_3_renders_the_same_objects() -> None:
    assert render(EVERY_OPTION, HELM_3).objects == render().objects


@pytest.mark.parametrize(
    ("variant", "version"),
    [*((variant, HELM_VERSION) for variant in VARIANTS), pytest.param("nulls", HELM_3, marks=pytest.mark.slow)],
)
def test_values_keep_their_meaning_and_the_cronjobs_are_drkits_jobs(variant: str, version: str) -> None:
    """Helm removes some nulls, and reads all numbers as floats."""
    release = render(VARIANTS[variant], version)
    config = Config.model_validate(VARIANTS[variant])
    assert Config.model_validate_json(release.of_kind("ConfigMap")["service"]["data"]["drkit.yaml"]) == config

    cronjobs = {name: cronjob["spec"] for name, cronjob in release.of_kind("CronJob").items()}
    assert cronjobs.pop("drills-away", {}).get("suspend", False) is ("drills" in cronjobs)
    assert {
        name: (spec["schedule"], spec["timeZone"], release.pods[name]["spec"]["containers"][0]["args"])
        for name, spec in cronjobs.items()
    } == {
        job.name: (job.times.cron, job.times.zone, ["kubernetes", "job", job.name])
        for job in configured_jobs(config, Path())
        if job.is_cronjob
    }
    assert {(spec["concurrencyPolicy"], spec.get("suspend")) for spec in cronjobs.values()} <= {("Forbid", None)}


def test_only_a_killed_pod_is_repeated_and_never_a_drill() -> None:
    for name, cronjob in render().of_kind("CronJob").items():
        job = cronjob["spec"]["jobTemplate"]["spec"]
        assert job["backoffLimit"] == (0 if name.startswith("drills") else 1)
        assert job["template"]["spec"]["restartPolicy"] == "Never"
        assert job["template"]["spec"]["terminationGracePeriodSeconds"] > 120
        (rule,) = job["podFailurePolicy"]["rules"]
        assert rule == {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [130, 137, 143]}}
        assert ("startingDeadlineSeconds" in cronjob["spec"]) is (name == "drills")


def test_settings_reach_the_objects() -> None:
    release = render()
    settings = EVERY_OPTION["kubernetes"]

    claim = release.of_kind("PersistentVolumeClaim")["state"]
    assert (claim["metadata"]["name"], claim["metadata"]["annotations"]["helm.sh/resource-policy"]) == (
        STATE_CLAIM,
        "keep",
    )
    assert (claim["spec"]["storageClassName"], claim["spec"]["resources"]["requests"]["storage"]) == ("fast", "3Gi")

    for component, pod in release.pods.items():
        container = pod["spec"]["containers"][0]
        assert (container["image"], container["imagePullPolicy"]) == (settings["image"], "IfNotPresent")
        assert container["resources"]["limits"] == {"memory": "2Gi"}
        variables = {variable["name"]: variable["value"] for variable in container["env"]}
        assert variables.items() >= {"DRKIT_COMPONENT": component, **settings["env"]}.items()
        assert pod["spec"]["imagePullSecrets"] == [{"name": "registry"}]
        assert {"name": "tmp", "emptyDir": {"sizeLimit": "50Gi"}} in pod["spec"]["volumes"]

    assert render(REQUIRED).pods["service"]["spec"]["containers"][0]["imagePullPolicy"] == "Never"


@pytest.mark.parametrize("is_allowed", [True, False])
def test_verification_downloads_only_if_allowed_and_shares_no_program(is_allowed: bool) -> None:
    values = {**REQUIRED, "kubernetes": {"namespace": "drkit", "download_programs": True}} if is_allowed else REQUIRED
    release = render(values)

    (container,) = release.pods["verify-deep"]["spec"]["containers"]
    variables = {variable["name"]: variable["value"] for variable in container["env"]}
    assert variables[CONSENT_VARIABLE] == str(int(is_allowed))
    assert variables[DIRECTORY_VARIABLE].startswith("/tmp/")


def test_changed_values_replace_the_deployments_pod() -> None:
    annotations = (render(values).pods["service"]["metadata"]["annotations"] for values in VARIANTS.values())
    assert len({annotation["checksum/config"] for annotation in annotations}) == len(VARIANTS)


def test_what_init_writes_is_accepted() -> None:
    written = yaml.safe_load(render_config(REFERENCE))
    assert "backup" in render(written | {key: REQUIRED[key] for key in ("notify", "kubernetes")}).pods


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"vault": {}}, "'vault' not allowed"),
        ({"kubernetes": {"storge": "1Gi"}}, "'storge' not allowed"),
        ({"notify": {"ping": {"backup": "https://hc-ping.com/secret"}}}, "/notify/ping/backup"),
        ({"notify": {}}, "dead man's switch"),
        ({"notify": {"ping": {"prune": {"file": "url"}}}}, "dead man's switch"),
        ({"vaults": {"cluster": vault("cluster", url="/srv/vault")}}, "vaults.cluster.url: a directory"),
        ({"drills": {"watchdog": "local"}}, "local watchdog"),
    ],
)
def test_unusable_values_are_refused(change: dict[str, Any], message: str) -> None:
    result = run_helm("template", values={**REQUIRED, **change})
    assert result.returncode
    assert message in result.stderr


def test_values_of_the_first_format_keep_their_schedule() -> None:
    vaults = {
        "cluster": vault("cluster", schedule="0 3 * * *"),
        "databases": vault("databases", schedule="0 */4 * * *"),
    }
    settings = {"namespace": "drkit", "database_namespaces": ["postgres"]}
    schedule = {"prune": {"cron": "1 2 * * *"}, "verify": None}

    jobs = render({**REQUIRED, "vaults": vaults, "kubernetes": settings, "schedule": schedule}).of_kind("CronJob")

    schedules = {name: job["spec"]["schedule"] for name, job in jobs.items()}
    assert schedules == {"backup": "0 */4 * * *", "prune": "1 2 * * *", "verify-deep": "0 5 * * 0"}


def test_chart_without_values_names_the_first_step() -> None:
    assert "the values are your drkit.yaml; run: drkit init" in run_helm("template", values={}).stderr


def test_installation_requires_the_secret_that_records_a_recovery_key(tmp_path: Path) -> None:
    with memory_api() as api:
        api.resources.append(SECRETS)
        api.add(NAMESPACES, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}})
        arguments = ("template", "--dry-run=server", "-n=drkit", f"--kubeconfig={kubeconfig(tmp_path, api.url)}")
        assert "Secret drkit/drkit-keys records no recovery key" in run_helm(*arguments, values=REQUIRED).stderr
        metadata = {"name": "drkit-keys", "namespace": "drkit"}
        api.add(
            SECRETS, {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {RECOVERY_RECORD_KEY: "e30="}}
        )
        assert "records no recovery key" not in run_helm(*arguments, values=REQUIRED).stderr


def test_no_secret_is_rendered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Installation(tmp_path, monkeypatch)
    monkeypatch.chdir(tmp_path)
    result = run_helm("template", values=EVERY_OPTION)
    assert "kind: Deployment" in result.stdout
    assert [text for text in ("secret of", "PRIVATE KEY", "kind: Secret") if text in result.stdout] == []


def test_vault_may_have_the_spelling_of_scp() -> None:
    vaults = {name: {**vault, "url": f"me@box:{name}"} for name, vault in REQUIRED["vaults"].items()}
    assert run_helm("template", values={**REQUIRED, "vaults": vaults}).stderr == ""
