"""The application's own database transactions, which may hide or take back what a tool has written."""
