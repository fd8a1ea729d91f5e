"""What Countermand 0.4 and 0.5 have stored in other forms than today's, and how it gets into today's.

``upgrade.py`` has the order of the work. The audit log and the records are signed, and are read as they were written.
"""
