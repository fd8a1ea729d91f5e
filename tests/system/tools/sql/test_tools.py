"""The tests of SQL tools again, on database servers."""

from tests.integration.tools.sql.test_concurrency import *  # noqa: F403
from tests.integration.tools.sql.test_tools import *  # noqa: F403
