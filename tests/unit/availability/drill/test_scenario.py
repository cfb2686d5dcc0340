"""Scenario files: parsing, error positions, discovery and the JSON schema for editors."""

from __future__ import annotations

import json
import math
import tempfile
from pathlib import Path
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from ruamel.yaml import YAML

from drkit.availability.drill.resolved_scenario import (
    NO_FAILOVER,
    NOTHING_LOST,
    ONE_PRIMARY,
    PATCHES_KEPT,
    PROBE_KINDS,
    PROMOTED,
    RESCHEDULED,
)
from drkit.availability.drill.scenario_files import (
    find_scenario,
    find_scenarios,
    load_scenario,
    load_scenarios,
    load_suite,
)
from drkit.availability.drill.scenario_model import (
    FAULT_KINDS,
    FAULTS,
    KillProcessOptions,
    Scenario,
    SqlWriteProbeSpec,
    parse_bytes,
    parse_seconds,
)
from drkit.common.bundled_files import bundled_path
from drkit.common.errors import ConfigurationError, UsageError
from tools import scenario_schema

pytestmark = pytest.mark.slow

PROBES = "title: t\nprobes:\n  - {kind: sql-write, window: 15s}\n"
FAULT = "faults: [{fault: drain, on: {node: worker}}]\n"
MINIMAL = PROBES + FAULT


def _write(directory: Path, text: str, name: str = "mine.yaml") -> Path:
    file = directory / name
    file.write_text(text, encoding="utf-8")
    return file


def _load_error(directory: Path, text: str) -> str:
    with pytest.raises(ConfigurationError) as refused:
        load_scenario(_write(directory, text))
    assert refused.value.exit_code == 4
    return refused.value.message.replace(f"{directory}/", "")


def test_omitted_keys_have_defaults(tmp_path: Path) -> None:
    scenario = load_scenario(_write(tmp_path, MINIMAL))
    (probe,) = scenario.probes
    (fault,) = scenario.faults
    assert isinstance(probe, SqlWriteProbeSpec)
    assert (probe.every, probe.timeout, probe.window, probe.session) == (0.2, 2.0, 15.0, True)
    assert probe.through is None
    assert (fault.after, fault.duration) == (0.0, 60.0)
    assert (scenario.steady.seconds, scenario.needed, scenario.settle) == (15.0, 25, 300.0)
    assert (scenario.during, scenario.disposable_only, scenario.suite) == (None, False, ())


def test_fault_options_are_parsed_by_kind_into_seconds_and_bytes(tmp_path: Path) -> None:
    text = PROBES + (
        "faults:\n"
        "  - {fault: fill-disk, on: {node: with-primary}, after: 1m, options: {leave_bytes: 1Mi}}\n"
        "  - {fault: kill-process, on: {node: etcd}, options: {process: etcd}}\n"
    )
    full, killed = load_scenario(_write(tmp_path, text)).faults
    assert full.after == 60.0
    assert full.options.model_dump() == {"path": "/var/lib/rancher", "leave_bytes": 1024 * 1024}
    assert killed.options == KillProcessOptions(process="etcd", signal="KILL")


@pytest.mark.parametrize(
    ("text", "position", "expected_message"),
    [
        (MINIMAL + "tittle: x\n", "5:1: tittle", "unknown key"),
        (FAULT + "title: t\n", "1:1: probes", "missing"),
        (FAULT + "title: t\nprobes: []\n", "3:1: probes", "at least 1"),
        (FAULT + "title: t\nprobes: [{kind: htp}]\n", "3:11: probes.0.kind", "one of http, tcp, sql-read"),
        (FAULT + "title: t\nprobes: [{window: 1}]\n", "3:10: probes.0.kind", "missing"),
        (FAULT + "title: t\nprobes: [{kind: http, address: x}]\n", "3:23: probes.0.address", "HOST:PORT"),
        (FAULT + "title: t\nprobes: [{kind: http, url: 'ftp://x'}]\n", "3:23: probes.0.url", "a URL such as"),
        (FAULT + "title: t\nprobes: [{kind: http, url: 'https://u:p@x/'}]\n", "3:23: probes.0.url", "no password"),
        (FAULT + "title: t\nprobes: [{kind: http, database: x}]\n", "3:23: probes.0.database", "unknown key"),
        (FAULT + "title: t\nprobes: [{kind: dns, dns: 1, http: 2}]\n", "3:22: probes.0.dns", "unknown key"),
        (FAULT + "title: t\nprobes: [{kind: http, every: 1ms}]\n", "3:23: probes.0.every", "0.02"),
        (FAULT + "title: t\nprobes: [{kind: http, window: 2 weeks}]\n", "3:23: probes.0.window", "15s, 200ms, 2m"),
        (FAULT + "title: t\nprobes: [{kind: http, window: .nan}]\n", "3:23: probes.0.window", "15s, 200ms, 2m"),
        (FAULT + "title: t\nprobes: [{kind: http, window: true}]\n", "3:23: probes.0.window", "15s, 200ms, 2m"),
        # The probe database is recreated and dropped, so a scenario must not be able to choose it.
        (FAULT + "title: t\nprobes: [{kind: sql-write, database: d}]\n", "3:28: probes.0.database", "unknown key"),
        (FAULT + "title: t\nprobes: [{kind: sql-read, database: d}]\n", "3:27: probes.0.database", "unknown key"),
        (FAULT + "title: t\nprobes: [{kind: http, name: a}, {kind: dns, name: a}]\n", "3:1: probes", "a appears"),
        (FAULT + "title: t\nprobes: [{kind: http}]\ninvariants: [one primary]\n", "4:1: invariants", "sql-write"),
        (MINIMAL + "invariants: [no write lost]\n", "5:14: invariants.0", "no acknowledged write lost"),
        (MINIMAL + "expect: promoted\n", "5:1: expect", "expected"),
        (MINIMAL + "during: restore\n", "5:1: during", "'backup'"),
        (MINIMAL + "steady: {for: 0}\n", "5:10: steady.for", "more than 0"),
        (MINIMAL + "suite: [Nightly]\n", "5:9: suite.0", "pattern"),
        (PROBES + "faults: [{fault: explode, on: {node: worker}}]\n", "4:11: faults.0.fault", "one of power-off"),
        (PROBES + "faults: [{fault: drain, on: {pod: primary}}]\n", "4:30: faults.0.on.pod", "unknown key"),
        (PROBES + "faults: [{fault: delete-pod, on: {pod: any}}]\n", "4:30: faults.0.on.labels", "every pod"),
        (PROBES + "faults: [{fault: drain, on: {node: wrker}}]\n", "4:30: faults.0.on.node", "'worker'"),
        (PROBES + "faults: [{fault: kill-process, on: {node: any}}]\n", "4:10: faults.0.options", "missing"),
        (
            PROBES + "faults: [{fault: fill-disk, on: {node: any}, options: {path: ../x}}]\n",
            "4:56: faults.0.options.path",
            "pattern",
        ),
        ("- a\n", "1:1", "expected keys such as title, probes and faults"),
        (MINIMAL + "title: u\n", "5:1: title", "duplicated key"),
    ],
)
def test_error_is_reported_with_line_and_column(
    tmp_path: Path, text: str, position: str, expected_message: str
) -> None:
    message = _load_error(tmp_path, text)
    assert message.startswith(f"mine.yaml:{position}")
    assert expected_message in message


def test_all_errors_are_reported_together(tmp_path: Path) -> None:
    text = (
        "titel: t\nprobes: [{kind: http, windw: 3}]\ninvariants: [one primary]\n"
        "faults: [{fault: delete-pod, on: {pod: primary}, options: {grace: -1}}]\n"
    )
    positions = [line.split(" ")[0] for line in _load_error(tmp_path, text).splitlines()]
    assert positions == [f"mine.yaml:{position}:" for position in ("2:23", "1:1", "1:1", "4:60")]


@pytest.mark.parametrize("name", ["Mine.yaml", "my_own.yaml", "-x.yaml", f"{'a' * 64}.yaml", "a b.yaml"])
def test_invalid_scenario_name_is_rejected(tmp_path: Path, name: str) -> None:
    """The name is used in commands, file names and Kubernetes objects."""
    with pytest.raises(ConfigurationError, match="lowercase letters"):
        load_scenario(_write(tmp_path, MINIMAL, name))


@pytest.mark.parametrize(
    ("written", "expected"), [(15, 15.0), (0.2, 0.2), ("15s", 15.0), ("200ms", 0.2), ("1.5 m", 90.0), ("24h", 86400.0)]
)
def test_duration_accepts_seconds_or_unit(written: Any, expected: float) -> None:
    assert parse_seconds(written) == expected


@pytest.mark.parametrize(
    "written", ["", "s", "-1s", "2d", "25h", -1, math.inf, math.nan, True, None, [1], "1e3s", "\u0661s"]
)
def test_invalid_duration_is_rejected(written: Any) -> None:
    with pytest.raises(ValueError, match="expected a time"):
        parse_seconds(written)


@pytest.mark.parametrize(("written", "expected"), [(5, 5), ("5", 5), ("64Mi", 64 * 2**20), ("1 Gi", 2**30)])
def test_size_accepts_bytes_or_unit(written: Any, expected: int) -> None:
    assert parse_bytes(written) == expected


@pytest.mark.parametrize("written", ["", "Mi", "-1", "1MB", 1.5, True, None, 2**51])
def test_invalid_size_is_rejected(written: Any) -> None:
    with pytest.raises(ValueError, match="expected a number of bytes"):
        parse_bytes(written)


_KEYS = ["title", "probes", "faults", "kind", "http", "fault", "drain", "on", "node", "worker", "options", "invariants"]
_VALUES: st.SearchStrategy[Any] = st.recursive(
    st.sampled_from([None, True, 0, 1.5, "15s", *_KEYS]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(_KEYS), inner, max_size=4),
    max_leaves=10,
)


@given(st.dictionaries(st.sampled_from(_KEYS), _VALUES, max_size=5))
def test_arbitrary_content_gives_configuration_error_with_position(written: dict[str, Any]) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.raises(ConfigurationError, match=r"mine\.yaml:\d+:\d+: "),
    ):
        load_scenario(_write(Path(directory), json.dumps(written)))


def test_schema_covers_all_probes_faults_expectations_and_invariants() -> None:
    fields = Scenario.model_fields
    assert get_args(get_args(fields["expect"].annotation)[0]) == (PROMOTED, RESCHEDULED)
    assert get_args(get_args(fields["invariants"].annotation)[0]) == (
        NOTHING_LOST,
        ONE_PRIMARY,
        PATCHES_KEPT,
        NO_FAILOVER,
    )
    shape = scenario_schema.json_schema()
    assert set(shape["properties"]["probes"]["items"]["discriminator"]["mapping"]) == set(PROBE_KINDS)
    assert set(shape["properties"]["faults"]["items"]["discriminator"]["mapping"]) == set(FAULT_KINDS) == set(FAULTS)


def test_shipped_schema_is_up_to_date() -> None:
    """Run ``python -m tools.scenario_schema`` if it is not."""
    assert json.loads(scenario_schema.SCHEMA_FILE.read_text(encoding="utf-8")) == scenario_schema.json_schema()


def _schema_error_paths(document: object) -> list[str]:
    checker = Draft202012Validator(scenario_schema.json_schema())
    return sorted(".".join(map(str, error.absolute_path)) for error in checker.iter_errors(document))


def test_schema_accepts_shipped_scenarios_and_locates_errors() -> None:
    Draft202012Validator.check_schema(scenario_schema.json_schema())
    for entry in find_scenarios(None):
        document = YAML(typ="safe").load(entry.file.read_text(encoding="utf-8"))
        assert _schema_error_paths(json.loads(json.dumps(document))) == [], entry.name
    document = YAML(typ="safe").load(find_scenario("worker-down", None).file.read_text(encoding="utf-8"))
    assert _schema_error_paths({**document, "titel": "x"}) == [""]
    assert _schema_error_paths({**document, "probes": []}) == ["probes"]
    assert _schema_error_paths({**document, "invariants": ["luck"]}) == ["invariants.0"]
    assert _schema_error_paths({**document, "faults": [{"fault": "earthquake", "on": {"node": "worker"}}]})


@pytest.mark.parametrize("name", [entry.name for entry in find_scenarios(None)])
def test_shipped_scenario_has_rationale_suite_window_and_schema(name: str) -> None:
    entry = find_scenario(name, None)
    scenario = load_scenario(entry.file)
    assert scenario.description
    assert scenario.suite
    assert any(probe.window is not None for probe in scenario.probes)
    first = entry.file.read_text(encoding="utf-8").partition("\n")[0]
    assert first == f"# yaml-language-server: $schema={scenario_schema.SCHEMA_FILE.name}"


def test_shipped_scenarios_cover_fault_and_probe_kinds() -> None:
    """The two exceptions are useful only in custom scenarios."""
    scenarios = [scenario for _, scenario in load_scenarios(find_scenarios(None))]
    assert {fault.fault for scenario in scenarios for fault in scenario.faults} == set(FAULT_KINDS) - {"cordon"}
    assert {probe.kind for scenario in scenarios for probe in scenario.probes} == set(PROBE_KINDS) - {"tcp"}


def test_custom_scenarios_extend_and_override_shipped_ones(tmp_path: Path) -> None:
    custom_directory = tmp_path / "chaos"
    custom_directory.mkdir()
    for name in ("worker-down", "mine", ".hidden"):
        _write(custom_directory, MINIMAL + "suite: [own]\n", f"{name}.yaml")
    by_name = {entry.name: entry for entry in find_scenarios(tmp_path / "drkit.yaml")}
    assert (by_name["worker-down"].file, by_name["worker-down"].replaces) == (
        custom_directory / "worker-down.yaml",
        True,
    )
    assert (by_name["mine"].file, by_name["mine"].replaces) == (custom_directory / "mine.yaml", False)
    assert by_name["control-plane-down"].file == bundled_path("chaos") / "control-plane-down.yaml"
    assert ".hidden" not in by_name
    assert [entry.name for entry, _ in load_suite("own", tmp_path / "drkit.yaml")] == ["mine", "worker-down"]


def test_shipped_directory_does_not_override_itself() -> None:
    assert not any(entry.replaces for entry in find_scenarios(bundled_path("chaos").parent / "drkit.yaml"))


def test_unknown_scenario_or_suite_lists_alternatives() -> None:
    with pytest.raises(UsageError) as refused:
        find_scenario("worker-dwn", None)
    assert "worker-down" in refused.value.hint
    with pytest.raises(UsageError) as refused:
        load_suite("nihgtly", None)
    assert "nightly" in refused.value.hint


def test_all_invalid_files_are_reported_together(tmp_path: Path) -> None:
    custom_directory = tmp_path / "chaos"
    custom_directory.mkdir()
    for name in ("a", "b"):
        _write(custom_directory, MINIMAL + "x: 1\n", f"{name}.yaml")
    with pytest.raises(ConfigurationError) as refused:
        load_scenarios(find_scenarios(tmp_path / "drkit.yaml"))
    assert [Path(line.split(":")[0]).name for line in refused.value.message.splitlines()] == ["a.yaml", "b.yaml"]
