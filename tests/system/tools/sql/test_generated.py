"""The generated schemas and writes again, on PostgreSQL."""

import pytest

from tests.integration.tools.sql.test_generated import *  # noqa: F403

pytestmark = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
