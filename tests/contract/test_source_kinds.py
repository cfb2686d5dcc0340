"""Every registered kind of source keeps the promises, and so does the toy kind."""

import pytest

from tests.contract.source_kind_suite import SourceKindSuite

pytestmark = pytest.mark.slow


class TestEveryKind(SourceKindSuite):
    pass
