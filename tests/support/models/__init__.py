"""Models, agents and what users say to them."""
