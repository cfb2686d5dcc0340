"""Neither an engine nor the code that it builds on names a kind of source. import-linter checks their imports."""

import ast
from collections.abc import Iterator

import pytest

from drkit.sources.interfaces.source_kind import SourceKind
from drkit.sources.kinds import KINDS
from tests.support import ROOT

MAY_NAME_A_KIND = (
    *("sources/", "api/", "cli/", "setup/", "service/", "availability/", "backup/browse/"),
    *("restore/gitops/", "restore/rebuild/", "restore/refill/", "restore/undo/", "target/gate/"),
    *("restore/move/", "restore/repair/", "restore/workloads/node_data.py"),
)

NAMED_BY_THE_USER = {
    ("target/live_objects.py", "manifests"): "the start of the selectors that hints give the user to type",
    ("config/sections.py", "database/"): "the name of the source that an entry of drkit.yaml defines",
    ("config/command_section.py", "command/"): "the name of the source that an entry of drkit.yaml defines",
}
OTHER_MEANINGS = {
    ("config/model.py", "volumes"): "a key of drkit.yaml",
    ("earlier_formats/config_file.py", "command"): "a key of drkit.yaml",
    ("earlier_formats/descriptor.py", "volumes"): "a field of a descriptor",
    ("target/providers/", "volumes"): "Hetzner's block storage",
    ("target/infrastructure.py", "volumes"): "the network volumes in a topology",
    ("cluster/views/cluster.py", "volumes"): "the PersistentVolumes of a cluster",
    ("target/providers/hetzner/server_types.py", "images"): "Hetzner's images for servers",
    ("cluster/kube/", "command"): "a field of Kubernetes",
    ("target/traffic/external_dns.py", "command"): "a field of Kubernetes",
    ("cluster/workloads/", "volumes"): "a field of Kubernetes",
    ("cluster/workloads/", "command"): "a field of Kubernetes",
    ("backup/enroll_nodes.py", "volumes"): "a field of Kubernetes",
    ("backup/enroll_nodes.py", "command"): "a field of Kubernetes",
    ("cluster/k3s.py", "manifests"): "a directory of k3s",
    ("common/sqlite_sandbox.py", "database"): "a temporary file",
    ("restore/rehearsal/forecast.py", "volumes"): "Hetzner's block storage",
    ("restore/rehearsal/outside_needs.py", "volumes"): "a field of Kubernetes",
}


def named_kinds(code: str) -> Iterator[str]:
    """Yield each string that is the name of a kind, and the prefix of each that starts like the name of a source."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            kind, slash, _ = node.value.partition("/")
            if kind in KINDS:
                yield kind + slash


@pytest.mark.parametrize("code", ['s.kind == "globals"', 'KINDS["topology"]', 'f"volumes/{x}"', 'X = {"datastore": 1}'])
def test_each_way_of_naming_a_kind_is_found(code: str) -> None:
    assert list(named_kinds(code))


def test_only_the_listed_places_have_the_name_of_a_kind() -> None:
    package = ROOT / "drkit"
    allowed = {*NAMED_BY_THE_USER, *OTHER_MEANINGS}
    found = set()
    for file in package.rglob("*.py"):
        path = str(file.relative_to(package))
        if path.startswith(MAY_NAME_A_KIND):
            continue

        for name in named_kinds(file.read_text(encoding="utf-8")):
            listed = ((place, word) for place, word in allowed if word == name and path.startswith(place))
            found.add(next(listed, (path, name)))
    assert found == allowed


def test_source_kind_stays_small() -> None:
    """What only some kinds can do belongs in a protocol, or in the kind's own package."""
    members = {name for name in (*vars(SourceKind), *SourceKind.__annotations__) if not name.startswith("_")}
    assert len(members) <= 20
