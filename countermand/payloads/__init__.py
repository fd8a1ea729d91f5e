"""What Temporal stores: how payloads are converted, masked, encrypted and offloaded.

May import ``settings`` and the layers below it.
"""
