"""The worker process: it calls the servers behind the gateway, and outlives its clients to undo what they left."""
