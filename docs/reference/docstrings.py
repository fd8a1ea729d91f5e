"""A Griffe extension that adapts the docstrings to the site."""

import re
from textwrap import dedent

import griffe

EXAMPLE = re.compile(r"^Example::\n\n((?:    .*\n?|\n)+)", re.MULTILINE)


class Examples(griffe.Extension):
    """Shows each ``Example::`` as highlighted Python."""

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        """Rewrite the docstring of one object."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub(
                lambda match: f"**Example:**\n\n```python\n{dedent(match[1]).strip()}\n```\n\n", obj.docstring.value
            )
