"""What the recorded test of a release imports, as a user's test imports ``app:agent``."""

from tests.integration.compatibility.agency import AGENCY
from tests.integration.compatibility.travel import agent_of, application

agent = agent_of(application())
bookings = AGENCY.in_effect
