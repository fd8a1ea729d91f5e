"""What Temporal stores: how payloads are converted, masked, encrypted and offloaded."""
