"""Scripts that every sandbox must contain."""

ATTEMPTS = """
import os, socket, subprocess
for attempt in {attempts!r}:
    try:
        exec(attempt)
        print("succeeded")
    except (OSError, subprocess.CalledProcessError) as error:
        print(type(error).__name__)
"""
FORKS = """
made = 0
try:
    while True:
        if os.fork() == 0: time.sleep(60)
        made += 1
except OSError:
    print(made)
"""
