"""Models, teams and what users say to them."""
