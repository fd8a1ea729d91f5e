"""A small django-oscar shop. It knows nothing of Countermand, and has its own virtual environment."""
