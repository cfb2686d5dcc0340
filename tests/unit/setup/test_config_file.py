"""``drkit init`` writes a valid configuration without secrets, whatever names it discovers."""

from __future__ import annotations

import re
import tempfile
from itertools import pairwise
from pathlib import Path

import jsonschema
import pytest
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from drkit.common.errors import UsageError
from drkit.common.findings import Finding
from drkit.common.values import Ref
from drkit.config.loader import edit_config, load_config
from drkit.config.model import Config, config_schema
from drkit.setup.config_file import make_passphrase, render_config, write_config
from drkit.setup.discover import DiscoveredCluster
from drkit.setup.hetzner_project import DiscoveredProject, match_project
from drkit.setup.node_logins import SshLogin
from tests.support import ROOT
from tests.support.cluster_views import make_node
from tests.support.discovered_cluster import REFERENCE

TRICKY_TEXT = st.one_of(
    st.text(max_size=30),
    st.sampled_from(
        [
            "no",
            "null",
            "~",
            "1e5",
            "0x1",
            "a: b",
            "# a",
            "- a",
            "'",
            '"',
            "a\nb: c",
            "\x85",
            "\u2028",
            "{",
            "]",
            "\ud800",
            "\0",
        ]
    ),
)
FOUND = st.builds(
    DiscoveredCluster,
    name=TRICKY_TEXT,
    kubeconfig=st.one_of(
        st.none(), TRICKY_TEXT.map(lambda name: Path("/") / name.replace("\0", "").replace("\ud800", ""))
    ),
    login=st.builds(
        SshLogin, user=TRICKY_TEXT, key=st.just(Path("/a key")), port=st.one_of(st.none(), st.integers(1, 65535))
    ),
    machines=st.lists(
        st.builds(make_node, TRICKY_TEXT, st.sampled_from([(), ("control-plane",)]), st.tuples(TRICKY_TEXT)),
        max_size=3,
    ).map(tuple),
    postgres=st.dictionaries(TRICKY_TEXT.map(Ref.parse), st.lists(TRICKY_TEXT, max_size=2), max_size=2),
    project=st.one_of(
        st.none(),
        st.builds(
            DiscoveredProject,
            server_type=TRICKY_TEXT,
            location=TRICKY_TEXT,
            image=TRICKY_TEXT,
            load_balancer=TRICKY_TEXT,
            balancer_address=TRICKY_TEXT,
            network=TRICKY_TEXT,
        ),
    ),
    vault=st.sampled_from(["", "/srv/vault", "/srv/a b: #", "ssh://u1@box.example:23/./k3s"]),
    missing=st.lists(st.builds(Finding, subject=TRICKY_TEXT, message=TRICKY_TEXT, hint=TRICKY_TEXT), max_size=2).map(
        tuple
    ),
)


def render_and_load(discovered: DiscoveredCluster) -> Config:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "drkit.yaml"
        file.write_text(render_config(discovered), encoding="utf-8")
        return load_config(file)


@given(FOUND)
def test_arbitrary_names_render_a_valid_configuration(discovered: DiscoveredCluster) -> None:
    config = render_and_load(discovered)
    assert config.drills.allow == []
    assert set(config.vaults) == (
        {"cluster", "databases"} if discovered.kubeconfig or discovered.machines else {"databases"}
    )
    servers = [machine for machine in discovered.machines if machine.is_server]
    expected = [(server.name, server.address) for server in servers]
    assert [(server.name, server.address) for server in config.cluster.servers] == [
        (name.replace("\ud800", "\ufffd"), address.replace("\ud800", "\ufffd")) for name, address in expected
    ]
    assert not config.health
    assert bool(config.targets) == (discovered.project is not None and bool(servers))


def test_configuration_reflects_the_discovered_cluster() -> None:
    config = render_and_load(REFERENCE)
    assert config.cluster.name == "docfast"
    assert config.cluster.kubeconfig == Path("/etc/drkit/kubeconfig")
    assert (config.cluster.ssh.user, config.cluster.ssh.key) == ("root", None)
    assert config.vaults["cluster"].url == "ssh://u1-sub1@box.example:23/./k3s/cluster"
    passphrase = config.vaults["databases"].passphrase.file
    assert passphrase is not None
    assert passphrase.name == "databases.passphrase"
    target = config.targets["new-cluster"]
    assert (target.server_type, target.location, target.network) == (None, None, "k3s-net")
    assert (target.servers, target.agents, target.load_balancer) == ([], [], "k3s-lb")  # nodes may be added later
    assert config.drills.database == "postgres/main-db"
    assert config.drills.token is not None
    assert config.drills.token.file == passphrase.with_name("hcloud.token")


@pytest.mark.parametrize("discovered", [REFERENCE, DiscoveredCluster(name="k3s")], ids=["reference", "nothing"])
def test_every_key_has_a_comment(discovered: DiscoveredCluster) -> None:
    for above, line in pairwise(render_config(discovered).splitlines()):
        if line.partition("#")[0].strip() and "  # " not in line:
            assert above.startswith(" " * _indent(line) + "# "), line


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip())


@pytest.mark.parametrize(
    "discovered",
    [
        REFERENCE,
        DiscoveredCluster(name="k3s", missing=(Finding(subject="nodes", message="a long reason " * 9, hint="a hint"),)),
        DiscoveredCluster(name="shop", database="shop", vault="/srv/backups"),
    ],
    ids=["reference", "nothing", "database"],
)
def test_file_fits_80_columns(discovered: DiscoveredCluster) -> None:
    assert [line for line in render_config(discovered).splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("discovered", [REFERENCE, DiscoveredCluster(name="k3s")], ids=["reference", "nothing"])
def test_commented_out_keys_can_be_enabled(discovered: DiscoveredCluster, tmp_path: Path) -> None:
    lines = render_config(discovered).splitlines()
    block = next((number for number, line in enumerate(lines) if line.startswith("#   new-cluster:")), len(lines))
    file = tmp_path / "drkit.yaml"
    file.write_text(render_config(discovered))
    before = load_config(file)

    tried = 0
    end = 0
    for number, line in enumerate(lines[:block]):
        key = line.removeprefix("# ").split(":")[0].strip()
        is_pair = key in {"provider", "token"} or "…" in line
        if not line.startswith("#   ") or is_pair or number < end:
            continue

        end = number + 1
        while end < len(lines) and lines[end].startswith("#" + " " * (_indent(line[1:]) + 1)):  # the key's own keys
            end += 1
        setting = lines[number:end]

        file.write_text("\n".join([*lines[:number], *(part.removeprefix("# ") for part in setting), *lines[end:]]))
        assert load_config(file) != before, line
        tried += 1

    assert tried > 8


def test_example_target_can_be_uncommented(tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    file.write_text(re.sub(r"(?m)^# (?=  )", "", render_config(DiscoveredCluster(name="k3s"))))
    assert load_config(file).targets["new-cluster"].provider == "ssh"


def test_schema_accepts_what_drkit_accepts_and_finds_typos() -> None:
    jsonschema.Draft202012Validator.check_schema(config_schema())
    validator = jsonschema.Draft202012Validator(config_schema())
    yaml = YAML(typ="safe")
    single = render_config(DiscoveredCluster(name="shop", database="shop"))
    without_schedule, _, _ = single.partition("\nschedule:")
    short_forms = 'schedule: {prune: "0 1 * * *", limit: 2h, verify: null}\ndrills: {hours: 01:00-05:00}'
    shipped = (ROOT / "cronjobs/examples/values.yaml").read_text()
    for text in (render_config(REFERENCE), single, without_schedule + short_forms, shipped):
        validator.validate(yaml.load(text))
    assert not validator.is_valid(yaml.load(single.replace("keep:", "kep:")))


def test_existing_file_is_never_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "etc/drkit.yaml"
    write_config(file, "first")
    with pytest.raises(UsageError, match="already exists"):
        write_config(file, "second")
    assert file.read_text() == "first"
    assert [path.name for path in file.parent.iterdir()] == ["drkit.yaml"]


def test_passphrase_is_private_and_never_regenerated(tmp_path: Path) -> None:
    """A new passphrase would lock the user out of the vault."""
    file = tmp_path / "passphrase"
    assert make_passphrase(file)
    first = file.read_text()
    assert len(first) > 40
    assert file.stat().st_mode & 0o777 == 0o600
    assert not make_passphrase(file)
    assert file.read_text() == first


def test_project_resources_are_selected_through_the_cluster_servers() -> None:
    machines = [
        make_node("k3s-mgr", ["control-plane"], ["192.0.2.10"]),
        make_node("other-name", [], ["192.0.2.11"]),
    ]
    ours = {"server_type": {"name": "cax11"}, "image": {"name": "debian-12"}, "private_net": [{"network": 5}]}
    project = {
        "servers": [
            {"id": 1, "name": "k3s-mgr", "datacenter": {"location": {"name": "nbg1"}}, **ours},
            {"id": 2, "name": "x", "public_net": {"ipv4": {"ip": "192.0.2.11"}}, "location": {"name": "nbg1"}, **ours},
            {"id": 3, "name": "mail", "server_type": {"name": "ccx63"}},
        ],
        "networks": [{"id": 5, "name": "k3s-net"}, {"id": 6, "name": "office"}],
        "load_balancers": [
            {"name": "k3s-lb", "targets": [{"type": "label_selector", "targets": [{"server": {"id": 2}}]}]},
            {"name": "mail-lb", "targets": [{"type": "server", "server": {"id": 3}}]},
            "nonsense",
        ],
    }

    found = match_project(project, machines)  # type: ignore[arg-type]  # malformed API response

    addresses = {"k3s-mgr": "", "other-name": "192.0.2.11"}
    assert found == DiscoveredProject("cax11", "nbg1", "debian-12", "k3s-lb", "", "k3s-net", addresses)
    assert match_project(project, machines[:0]) is None  # type: ignore[arg-type]


def test_edit_keeps_the_indentation_that_the_commented_out_keys_have() -> None:
    edited = edit_config(render_config(REFERENCE), {("rehearsal", "budget"): 1})

    assert "\nrehearsal:\n  budget: 1\n" in edited
    assert "\n    - {name: k3s-mgr" in edited


def test_schema_describes_every_key() -> None:
    schema = config_schema()
    for name, section in {"Config": schema, **schema["$defs"]}.items():
        for key, definition in section.get("properties", {}).items():
            assert definition.get("description"), f"{name}.{key}"
