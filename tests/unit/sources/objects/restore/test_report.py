"""How a restore names the fields that differ from the backup."""

from drkit.cluster.kube.object_diff import ADDED, REMOVED, FieldChange
from drkit.sources.objects.restore.report import describe_fields


def test_fields_of_one_unnamed_list_count_as_one() -> None:
    changes = [
        FieldChange("spec.tolerations[2].key", REMOVED, before="secret"),
        FieldChange("spec.tolerations[3].effect", REMOVED),
        FieldChange("spec.containers[name=web].args[1]", ADDED, after="secret"),
    ]

    assert describe_fields(changes) == "spec.tolerations changed, spec.containers[name=web].args[1] added"
