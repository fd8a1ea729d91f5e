"""The tests of SQL tools again, on database servers."""

from tests.integration.tools.sql.test_tools import *  # noqa: F403
