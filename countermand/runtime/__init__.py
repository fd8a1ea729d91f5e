"""What runs sagas: clients, workers, the plugin and the embedded servers."""
