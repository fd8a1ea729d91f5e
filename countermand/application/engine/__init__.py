"""The background thread that talks to Temporal, and runs the application's workers."""
